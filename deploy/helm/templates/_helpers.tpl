{{- define "lograft.name" -}}
{{ .Values.fullnameOverride | default .Release.Name }}
{{- end }}

{{- define "lograft.scheme" -}}
{{ if .Values.tls.secretName }}https{{ else }}http{{ end }}
{{- end }}

{{/* Not empty if a client needs neither a token nor a certificate. */}}
{{- define "lograft.isOpen" -}}
{{ if not (or .Values.auth.secretName .Values.tls.clientSecretName) }}true{{ end }}
{{- end }}

{{/* The domain of the pods' host names, which resolve in every namespace. */}}
{{- define "lograft.domain" -}}
{{ include "lograft.name" . }}-nodes.{{ .Release.Namespace }}.svc
{{- end }}

{{/* The members in the format of --initial-cluster. Takes the root context and a scheme. */}}
{{- define "lograft.members" -}}
{{- $root := first . }}
{{- $scheme := last . }}
{{- range until (int $root.Values.replicas) }}
{{- $pod := printf "%s-%d" (include "lograft.name" $root) . }}
{{- if . }},{{ end }}{{ $pod }}={{ $scheme }}://{{ $pod }}.{{ include "lograft.domain" $root }}:2380
{{- end }}
{{- end }}

{{/* The client URLs of the Service and of each pod. */}}
{{- define "lograft.endpoints" -}}
{{- $scheme := include "lograft.scheme" . -}}
{{ $scheme }}://{{ include "lograft.name" . }}.{{ .Release.Namespace }}.svc:2379
{{- range until (int .Values.replicas) -}}
,{{ $scheme }}://{{ include "lograft.name" $ }}-{{ . }}.{{ include "lograft.domain" $ }}:2379
{{- end }}
{{- end }}

{{/* The labels of every object and pod, in JSON. Takes the root context, and optionally a component. */}}
{{- define "lograft.labels" -}}
{{- $labels := dict "app.kubernetes.io/name" "lograft" "app.kubernetes.io/instance" (include "lograft.name" (first .)) }}
{{- with rest . }}
{{- $_ := set $labels "app.kubernetes.io/component" (first .) }}
{{- end }}
{{- toJson $labels }}
{{- end }}

{{/* The labels that select the nodes, and no other pod, in JSON. Their volume claims get them too. */}}
{{- define "lograft.selector" -}}
{{- if .Values.legacySelector }}
{{- dict "app" (include "lograft.name" .) | toJson }}
{{- else }}
{{- include "lograft.labels" (list . "node") }}
{{- end }}
{{- end }}

{{/* Takes the same list as "lograft.labels". */}}
{{- define "lograft.metadata" -}}
namespace: {{ quote (first .).Release.Namespace }}
labels: {{ include "lograft.labels" . }}
{{- end }}

{{/* The fields that all containers share. */}}
{{- define "lograft.container" -}}
image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
imagePullPolicy: {{ .Values.image.pullPolicy }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}

{{- define "lograft.smallResources" -}}
resources:
  requests: {cpu: 10m, memory: 32Mi}
  limits: {cpu: 500m, memory: 128Mi}
{{- end }}

{{/*
The secrets of a pod: the name of each, by the directory in /secrets at which it appears. They are mounted as whole
directories, because the kubelet never updates a file that is mounted by itself.
*/}}
{{- define "lograft.clientSecrets" -}}
tls: {{ quote .Values.tls.secretName }}
client: {{ quote .Values.tls.clientSecretName }}
auth: {{ quote .Values.auth.secretName }}
{{- end }}

{{/* Takes such a dictionary. */}}
{{- define "lograft.mounts" -}}
{{- range $directory, $secret := . }}
{{- if $secret }}
- {name: {{ $directory }}, mountPath: /secrets/{{ $directory }}, readOnly: true}
{{- end }}
{{- end }}
{{- end }}

{{/* Takes such a dictionary. */}}
{{- define "lograft.volumes" -}}
{{- range $directory, $secret := . }}
{{- if $secret }}
- name: {{ $directory }}
  secret: {secretName: {{ quote $secret }}, defaultMode: 0440}
{{- end }}
{{- end }}
{{- end }}

{{/* The variables with which the command line uses the client secrets. */}}
{{- define "lograft.clientVariables" -}}
{{- if .Values.tls.secretName }}
- {name: LOGRAFT_CACERT, value: /secrets/tls/ca.crt}
{{- end }}
{{- if .Values.tls.clientSecretName }}
- {name: LOGRAFT_CERT, value: /secrets/client/tls.crt}
- {name: LOGRAFT_KEY, value: /secrets/client/tls.key}
{{- end }}
{{- if .Values.auth.secretName }}
- {name: LOGRAFT_TOKEN_FILE, value: /secrets/auth/token}
{{- if not .Values.tls.secretName }}
- {name: LOGRAFT_INSECURE_TOKEN, value: "true"}
{{- end }}
{{- end }}
{{- end }}

{{/* The containers and volumes of a pod that runs a client subcommand. Takes the root context and the arguments. */}}
{{- define "lograft.client" -}}
{{- $root := first . }}
{{- $secrets := include "lograft.clientSecrets" $root | fromYaml }}
containers:
  - name: lograft
    {{- include "lograft.container" $root | nindent 4 }}
    {{- include "lograft.smallResources" $root | nindent 4 }}
    args: {{ last . | toJson }}
    env:
      - {name: LOGRAFT_ENDPOINTS, value: {{ include "lograft.endpoints" $root | quote }}}
      {{- include "lograft.clientVariables" $root | indent 6 }}
    volumeMounts: {{ include "lograft.mounts" $secrets | fromYamlArray | toJson }}
volumes: {{ include "lograft.volumes" $secrets | fromYamlArray | toJson }}
{{- end }}

{{/* The arguments of `lograft chart`, in YAML. Takes the root context, the subcommand and its flags. */}}
{{- define "lograft.chartArguments" -}}
{{- $root := first . }}
{{- $members := include "lograft.members" (list $root (include "lograft.scheme" $root)) }}
{{- concat (list "chart") (rest .) (list (include "lograft.name" $root) (include "lograft.domain" $root) $members) | toYaml }}
{{- end }}

{{/* The fields of a pod that uses the Kubernetes API. Takes the name of its service account. */}}
{{- define "lograft.apiAccess" -}}
serviceAccountName: {{ . }}
automountServiceAccountToken: true
{{- end }}

{{/* A service account with a role. Takes the root context, a component, the annotations and the rules in YAML. */}}
{{- define "lograft.account" -}}
{{- $root := first . }}
{{- $name := printf "%s-%s" (include "lograft.name" $root) (index . 1) }}
{{- range $kind := list "ServiceAccount" "Role" "RoleBinding" }}
---
apiVersion: {{ eq $kind "ServiceAccount" | ternary "v1" "rbac.authorization.k8s.io/v1" }}
kind: {{ $kind }}
metadata:
  name: {{ $name }}
  {{- include "lograft.metadata" (slice $ 0 2) | nindent 2 }}
  {{- with index $ 2 }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
{{- if eq $kind "Role" }}
rules: {{- last $ | trim | nindent 2 }}
{{- else if eq $kind "RoleBinding" }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}}
subjects: [{kind: ServiceAccount, name: {{ $name }}, namespace: {{ quote $root.Release.Namespace }}}]
{{- end }}
{{- end }}
{{- end }}

{{/* The fields of `podSpec` for a pod that is not a node. Rules that spread the nodes could leave it no machine. */}}
{{- define "lograft.taskSpec" -}}
{{- $spec := omit .Values.podSpec "topologySpreadConstraints" | deepCopy }}
{{- with $spec.affinity }}
{{- $_ := unset . "podAntiAffinity" }}
{{- end }}
{{- /* Every task can be interrupted, and an outdated one must not keep running beside its successor. */}}
{{- $defaults := dict "enableServiceLinks" false "automountServiceAccountToken" false "terminationGracePeriodSeconds" 1 }}
{{- mustMergeOverwrite $defaults $spec | toYaml }}
{{- end }}

{{/* The pod template of a Job. Takes the root context, a component, and the pod's own fields in YAML. */}}
{{- define "lograft.taskTemplate" -}}
{{- $root := first . -}}
metadata:
  labels: {{ merge (include "lograft.labels" (initial .) | fromJson) $root.Values.podLabels | toJson }}
  annotations: {{ toJson $root.Values.podAnnotations }}
spec:
  {{- mustMergeOverwrite (include "lograft.taskSpec" $root | fromYaml) (last . | fromYaml) | toYaml | nindent 2 }}
{{- end }}

{{/*
An ordinary Job, which retries until it succeeds. Takes the same list as "lograft.taskTemplate". A Job is immutable, so
its name has a hash of its content.
*/}}
{{- define "lograft.job" -}}
{{- $template := include "lograft.taskTemplate" . -}}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ trunc 46 (include "lograft.name" (first .)) }}-{{ index . 1 }}-{{ sha256sum $template | trunc 8 }}
  {{- include "lograft.metadata" (initial .) | nindent 2 }}
spec:
  backoffLimit: 1000
  template:
    {{- $template | nindent 4 }}
{{- end }}

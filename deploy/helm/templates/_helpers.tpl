{{- define "lograft.name" -}}
{{ .Values.fullnameOverride | default .Release.Name }}
{{- end }}

{{- define "lograft.scheme" -}}
{{ if .Values.tls.secretName }}https{{ else }}http{{ end }}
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

{{- define "lograft.metadata" -}}
namespace: {{ quote .Release.Namespace }}
labels: {app: {{ include "lograft.name" . | quote }}}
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
    args: {{ rest . | toJson }}
    env:
      - {name: LOGRAFT_ENDPOINTS, value: {{ include "lograft.endpoints" $root | quote }}}
      {{- include "lograft.clientVariables" $root | indent 6 }}
    volumeMounts: {{ include "lograft.mounts" $secrets | fromYamlArray | toJson }}
volumes: {{ include "lograft.volumes" $secrets | fromYamlArray | toJson }}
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

{{/* The spec of a Job that retries until it succeeds. Takes the same list as "lograft.job". */}}
{{- define "lograft.jobSpec" -}}
{{- $root := first . }}
{{- $task := printf "%s-%s" (include "lograft.name" $root) (index . 1) -}}
backoffLimit: 1000
template:
  metadata:
    labels: {{ merge (dict "task" $task) $root.Values.podLabels | toJson }}
    annotations: {{ toJson $root.Values.podAnnotations }}
  spec:
    restartPolicy: OnFailure
    {{- include "lograft.taskSpec" $root | nindent 4 }}
    {{- last . | trim | nindent 4 }}
{{- end }}

{{/*
An ordinary Job. Takes the root context, a word for its name, and its containers and volumes. A Job is immutable, so its
name has a hash of its content: a change replaces it, and nothing else runs it again.
*/}}
{{- define "lograft.job" -}}
{{- $root := first . }}
{{- $spec := include "lograft.jobSpec" . -}}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ trunc 46 (include "lograft.name" $root) }}-{{ index . 1 }}-{{ sha256sum $spec | trunc 8 }}
  {{- include "lograft.metadata" $root | nindent 2 }}
spec:
  {{- $spec | nindent 2 }}
{{- end }}

{{- if and .Values.tls.clientSecretName (not .Values.tls.secretName) }}
{{- fail "tls.clientSecretName needs TLS: set tls.secretName too" }}
{{- end }}
{{- if and .Values.auth.secretName (not .Values.tls.secretName) (not (get .Values.settings "allow-plaintext-auth")) }}
{{- fail "auth.secretName needs TLS: set tls.secretName or, on an encrypted network, settings.allow-plaintext-auth=true" }}
{{- end }}
{{- if and (include "lograft.isOpen" .) (not .Values.auth.allowAnonymous) }}
{{- $remedies := "Set auth.secretName to require tokens, or tls.clientSecretName to require client certificates" }}
{{- $remedies = print $remedies ": see `lograft help kubernetes`. To allow that access, set auth.allowAnonymous=true" }}
{{- fail (print "every pod in Kubernetes could read and write all keys. " $remedies) }}
{{- end }}
{{- $pods := list "" }}
{{- range until (int .Values.replicas) }}
{{- $pods = printf "%s-%d" (include "lograft.name" $) . | append $pods }}
{{- end }}
{{- if not (has .Values.recoverFrom $pods) }}
{{- fail (printf "recoverFrom must be one of the pods: %s" (rest $pods | join ", ")) }}
{{- end -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ include "lograft.name" . }}
  {{- include "lograft.metadata" (list .) | nindent 2 }}
  annotations:
    # From this, the hook before the next change learns whether that restarts the pods.
    lograft/template-hash: {{ include "lograft.nodeTemplate" . | sha256sum | quote }}
spec:
  serviceName: {{ include "lograft.name" . }}-nodes
  replicas: {{ if .Values.recoverFrom }}0{{ else }}{{ .Values.replicas }}{{ end }}
  # Start all pods at once: bootstrap needs every initial member.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{ include "lograft.selector" . }}
  template:
    {{- include "lograft.nodeTemplate" . | nindent 4 }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ . }}
        {{- end }}
        resources:
          requests: {storage: {{ .Values.storage.size }}}

{{- define "lograft.nodeTemplate" -}}
{{- $labels := include "lograft.labels" (list . "node") | fromJson }}
{{- $annotations := dict "prometheus.io/scrape" "true" "prometheus.io/port" "2381" "prometheus.io/scheme" "http" }}
{{- $_ := set $annotations "kubectl.kubernetes.io/default-container" "lograft" -}}
metadata:
  labels: {{ merge $labels (include "lograft.selector" . | fromJson) .Values.podLabels | toJson }}
  annotations: {{ mustMergeOverwrite $annotations .Values.podAnnotations | toJson }}
spec:
  {{- mustMergeOverwrite (include "lograft.nodeDefaults" . | fromYaml) .Values.podSpec | toYaml | nindent 2 }}
  {{- if .Values.restore.url }}
  initContainers:
    - name: restore
      args:
        - restore
        - --if-new
        - {{ quote .Values.restore.url }}
        {{- with .Values.restore.at }}
        - --at={{ . }}
        {{- end }}
        {{- with .Values.restore.series }}
        - --series={{ . }}
        {{- end }}
      {{- include "lograft.node" . | nindent 6 }}
  {{- end }}
  containers:
    - name: lograft
      args: [serve]
      {{- include "lograft.node" . | nindent 6 }}
      ports:
        - {name: client, containerPort: 2379}
        - {name: peer, containerPort: 2380}
        - {name: metrics, containerPort: 2381}
      readinessProbe:
        httpGet: {path: /readyz, port: metrics}
        periodSeconds: 2
        timeoutSeconds: 2
      livenessProbe:
        httpGet: {path: /livez, port: metrics}
        periodSeconds: 10
        timeoutSeconds: 5
        failureThreshold: 6
      # The node keeps serving until the Service has stopped sending it new connections.
      lifecycle:
        preStop: {sleep: {seconds: 5}}
  {{- $secrets := include "lograft.volumes" (include "lograft.nodeSecrets" . | fromYaml) | fromYamlArray }}
  volumes: {{ concat $secrets (.Values.extraVolumes | default list) | default list | toJson }}
{{- end }}

{{- define "lograft.nodeDefaults" -}}
terminationGracePeriodSeconds: 60
enableServiceLinks: false
automountServiceAccountToken: {{ not (empty .Values.auth.kubernetesAudience) }}
affinity:
  podAntiAffinity:
    preferredDuringSchedulingIgnoredDuringExecution:
      - weight: 100
        podAffinityTerm:
          topologyKey: kubernetes.io/hostname
          labelSelector:
            matchLabels: {{ include "lograft.selector" . }}
{{- end }}

{{- define "lograft.nodeSecrets" -}}
{{ include "lograft.clientSecrets" . }}
backup: {{ quote .Values.backup.keySecretName }}
{{- end }}

{{- /* What the node's container shares with the one that restores its volume. */}}
{{- define "lograft.node" -}}
{{- include "lograft.container" . }}
resources: {{ toJson .Values.resources }}
volumeMounts:
  - {name: data, mountPath: /var/lib/lograft}
  {{- include "lograft.mounts" (include "lograft.nodeSecrets" . | fromYaml) | indent 2 }}
  {{- range .Values.extraVolumeMounts }}
  - {{ toJson . }}
  {{- end }}
{{- with .Values.backup.secretName }}
envFrom: [{secretRef: {name: {{ quote . }}}}]
{{- end }}
{{- /* Of the variables with one name, only the last is kept. It can refer to all that come before it. */}}
{{- $variables := (include "lograft.nodeVariables" . | fromYaml).env }}
{{- $last := dict }}
{{- range $index, $variable := $variables }}
{{- $_ := set $last $variable.name $index }}
{{- end }}
env:
  {{- range $index, $variable := $variables }}
  {{- if eq $index (get $last $variable.name) }}
  - {{ toJson $variable }}
  {{- end }}
  {{- end }}
{{- end }}

{{- define "lograft.nodeVariables" -}}
{{- $name := include "lograft.name" . }}
{{- $namespace := .Release.Namespace }}
{{- $scheme := include "lograft.scheme" . }}
{{- $url := printf "%s://$(LOGRAFT_NAME).%s" $scheme (include "lograft.domain" .) }}
env:
  - name: LOGRAFT_NAME
    valueFrom: {fieldRef: {fieldPath: metadata.name}}
  - name: LOGRAFT_INITIAL_CLUSTER
    valueFrom: {configMapKeyRef: {name: {{ $name }}-members, key: {{ $scheme }}}}
  - name: LOGRAFT_INITIAL_CLUSTER_STATE
    valueFrom: {configMapKeyRef: {name: {{ $name }}-state, key: initial-cluster-state, optional: true}}
  - {name: LOGRAFT_DATA_DIR, value: /var/lib/lograft/node}
  # Allow the services' host names explicitly: they look like public domains if the namespace has the name of a
  # top-level domain.
  - name: LOGRAFT_ALLOWED_HOST
    value: "{{ $name }}.{{ $namespace }},.{{ $name }}-nodes.{{ $namespace }}{{ with get .Values.settings "allowed-host" }},{{ join "," . }}{{ end }}"
  # Listener for probes and Prometheus, without TLS or authentication.
  - {name: LOGRAFT_LISTEN_METRICS_URLS, value: "http://[::]:2381"}
  - {name: LOGRAFT_LISTEN_CLIENT_URLS, value: "{{ $scheme }}://[::]:2379"}
  - {name: LOGRAFT_LISTEN_PEER_URLS, value: "{{ $scheme }}://[::]:2380"}
  - {name: LOGRAFT_ADVERTISE_CLIENT_URLS, value: "{{ $url }}:2379"}
  - {name: LOGRAFT_INITIAL_ADVERTISE_PEER_URLS, value: "{{ $url }}:2380"}
  {{- if .Values.tls.secretName }}
  - {name: LOGRAFT_CERT_FILE, value: /secrets/tls/tls.crt}
  - {name: LOGRAFT_KEY_FILE, value: /secrets/tls/tls.key}
  - {name: LOGRAFT_PEER_CERT_FILE, value: /secrets/tls/tls.crt}
  - {name: LOGRAFT_PEER_KEY_FILE, value: /secrets/tls/tls.key}
  - {name: LOGRAFT_PEER_TRUSTED_CA_FILE, value: /secrets/tls/ca.crt}
  {{- end }}
  {{- if .Values.tls.clientSecretName }}
  - {name: LOGRAFT_TRUSTED_CA_FILE, value: /secrets/client/ca.crt}
  {{- end }}
  {{- if .Values.auth.secretName }}
  - {name: LOGRAFT_ROOT_TOKEN_FILE, value: /secrets/auth/token}
  {{- end }}
  {{- with .Values.auth.kubernetesAudience }}
  - {name: LOGRAFT_KUBERNETES_AUDIENCE, value: {{ quote . }}}
  {{- end }}
  {{- if .Values.backup.url }}
  - {name: LOGRAFT_BACKUP_URL, value: {{ quote .Values.backup.url }}}
  - {name: LOGRAFT_BACKUP_RETENTION, value: {{ quote .Values.backup.retention }}}
  {{- end }}
  {{- if .Values.backup.keySecretName }}
  - {name: LOGRAFT_BACKUP_KEY_FILE, value: /secrets/backup/key}
  {{- end }}
  {{- range $setting, $value := omit .Values.settings "allowed-host" }}
  - name: LOGRAFT_{{ $setting | upper | replace "-" "_" }}
    {{- /* Helm parses numbers as floats, and would print large ones with an exponent. */}}
    value: {{ kindIs "float64" $value | ternary (toJson $value) (join "," $value) | quote }}
  {{- end }}
  # For `kubectl exec POD -- /lograft …`.
  - {name: LOGRAFT_ENDPOINTS, value: "{{ if .Values.tls.secretName }}{{ $url }}{{ else }}http://127.0.0.1{{ end }}:2379"}
  {{- include "lograft.clientVariables" . | indent 2 }}
  {{- range .Values.extraEnv }}
  - {{ toJson . }}
  {{- end }}
{{- end }}

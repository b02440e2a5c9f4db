{{- $name := .Release.Name }}
{{- $scheme := ternary "https" "http" (not (empty .Values.tls.secretName)) }}
{{- $settings := default dict .Values.settings }}
{{- $members := list }}
{{- range until (int .Values.replicas) }}
{{- $members = append $members (printf "%s-%d=%s://%s-%d.%s-nodes:2380" $name . $scheme $name . $name) }}
{{- end }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {app: {{ $name }}}
spec:
  serviceName: {{ $name }}-nodes
  replicas: {{ .Values.replicas }}
  # Start all pods at once: bootstrap needs every initial member.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app: {{ $name }}}
  template:
    metadata:
      labels: {app: {{ $name }}}
      annotations:
        prometheus.io/scrape: "true"
        prometheus.io/port: "2381"
        prometheus.io/scheme: http
    spec:
      terminationGracePeriodSeconds: 60
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        seccompProfile: {type: RuntimeDefault}
      {{- with .Values.serviceAccountName }}
      serviceAccountName: {{ quote . }}
      {{- end }}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {app: {{ $name }}}
      containers:
        - name: lograft
          image: "{{ .Values.image.repository }}:{{ .Values.image.tag }}"
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args: [serve]
          {{- with .Values.backup.secretName }}
          envFrom: [{secretRef: {name: {{ quote . }}}}]
          {{- end }}
          env:
            - name: LOGRAFT_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - {name: LOGRAFT_DATA_DIR, value: /var/lib/lograft/node}
            # Allow the services' host names explicitly: they look like public domains if the namespace has the name of
            # a top-level domain.
            - {name: LOGRAFT_ALLOWED_HOST, value: "{{ $name }}.$(NAMESPACE),.{{ $name }}-nodes.$(NAMESPACE){{ with get $settings "allowed-host" }},{{ join "," . }}{{ end }}"}
            # Listener for probes and Prometheus, without TLS or authentication.
            - {name: LOGRAFT_LISTEN_METRICS_URLS, value: "http://0.0.0.0:2381"}
            - {name: LOGRAFT_LISTEN_CLIENT_URLS, value: "{{ $scheme }}://0.0.0.0:2379"}
            - {name: LOGRAFT_LISTEN_PEER_URLS, value: "{{ $scheme }}://0.0.0.0:2380"}
            - {name: LOGRAFT_ADVERTISE_CLIENT_URLS, value: "{{ $scheme }}://$(LOGRAFT_NAME).{{ $name }}-nodes:2379"}
            - {name: LOGRAFT_INITIAL_ADVERTISE_PEER_URLS, value: "{{ $scheme }}://$(LOGRAFT_NAME).{{ $name }}-nodes:2380"}
            - name: LOGRAFT_INITIAL_CLUSTER
              value: {{ join "," $members | quote }}
            {{- if .Values.tls.secretName }}
            - {name: LOGRAFT_CERT_FILE, value: /certs/node.crt}
            - {name: LOGRAFT_KEY_FILE, value: /certs/node.key}
            - {name: LOGRAFT_PEER_CERT_FILE, value: /certs/node.crt}
            - {name: LOGRAFT_PEER_KEY_FILE, value: /certs/node.key}
            - {name: LOGRAFT_PEER_TRUSTED_CA_FILE, value: /certs/ca.crt}
            {{- if .Values.tls.clientCertAuth }}
            - {name: LOGRAFT_TRUSTED_CA_FILE, value: /certs/clients.crt}
            # Lets `lograft status` run inside the pod, which has no client certificate.
            - {name: LOGRAFT_ENDPOINTS, value: "http://127.0.0.1:2381"}
            {{- else }}
            # Defaults for client subcommands run inside the pod.
            - {name: LOGRAFT_CACERT, value: /certs/ca.crt}
            - {name: LOGRAFT_ENDPOINTS, value: "https://127.0.0.1:2379"}
            {{- end }}
            {{- end }}
            {{- if .Values.backup.url }}
            - {name: LOGRAFT_BACKUP_URL, value: {{ quote .Values.backup.url }}}
            - {name: LOGRAFT_BACKUP_RETENTION, value: {{ quote .Values.backup.retention }}}
            {{- end }}
            {{- if .Values.backup.keySecretName }}
            - {name: LOGRAFT_BACKUP_KEY_FILE, value: /backup-key/key}
            {{- end }}
            {{- range $setting, $value := omit $settings "allowed-host" }}
            - name: LOGRAFT_{{ $setting | upper | replace "-" "_" }}
              {{- /* Helm parses numbers as floats, and would print large ones with an exponent. */}}
              value: {{ kindIs "float64" $value | ternary (toJson $value) (join "," $value) | quote }}
            {{- end }}
          ports:
            - {name: client, containerPort: 2379}
            - {name: peer, containerPort: 2380}
            - {name: metrics, containerPort: 2381}
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            periodSeconds: 2
          # A TCP probe succeeds even at the connection limit, so a connection flood cannot get the pod killed.
          livenessProbe:
            tcpSocket: {port: metrics}
            periodSeconds: 10
            failureThreshold: 6
          resources: {{ toJson .Values.resources }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/lograft}
            {{- if .Values.backup.keySecretName }}
            - {name: backup-key, mountPath: /backup-key, readOnly: true}
            {{- end }}
            {{- if .Values.tls.secretName }}
            - {name: certs, mountPath: /certs/ca.crt, subPath: ca.crt, readOnly: true}
            - {name: certs, mountPath: /certs/node.crt, subPathExpr: $(LOGRAFT_NAME).crt, readOnly: true}
            - {name: certs, mountPath: /certs/node.key, subPathExpr: $(LOGRAFT_NAME).key, readOnly: true}
            {{- if .Values.tls.clientCertAuth }}
            - {name: certs, mountPath: /certs/clients.crt, subPath: clients.crt, readOnly: true}
            {{- end }}
            {{- end }}
      {{- if or .Values.tls.secretName .Values.backup.keySecretName }}
      volumes:
        {{- with .Values.tls.secretName }}
        - name: certs
          secret: {secretName: {{ . }}, defaultMode: 0440}
        {{- end }}
        {{- with .Values.backup.keySecretName }}
        - name: backup-key
          secret: {secretName: {{ . }}, defaultMode: 0440}
        {{- end }}
      {{- end }}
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

{{- if .Values.podMonitor.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ include "lograft.name" . }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{ merge (include "lograft.labels" (list .) | fromJson) .Values.podMonitor.labels | toJson }}
spec:
  selector:
    matchLabels: {{ include "lograft.selector" . }}
  # The job is the name of the objects. The alerts in deploy/prometheus expect `lograft`.
  jobLabel: {{ if .Values.legacySelector }}app{{ else }}app.kubernetes.io/instance{{ end }}
  podMetricsEndpoints:
    - port: metrics
{{- end }}

{{- if .Values.podMonitor.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ include "lograft.name" . }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{ merge (dict "app" (include "lograft.name" .)) .Values.podMonitor.labels | toJson }}
spec:
  selector:
    matchLabels: {app: {{ include "lograft.name" . | quote }}}
  # The job is the name of the objects. The alerts in deploy/prometheus expect `lograft`.
  jobLabel: app
  podMetricsEndpoints:
    - port: metrics
{{- end }}

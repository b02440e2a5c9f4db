{{- if .Values.podMonitor.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ .Release.Name }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{ merge (dict "app" .Release.Name) .Values.podMonitor.labels | toJson }}
spec:
  selector:
    matchLabels: {app: {{ quote .Release.Name }}}
  # The job is the release's name. The alerts in deploy/prometheus expect `lograft`.
  jobLabel: app
  podMetricsEndpoints:
    - port: metrics
{{- end }}

apiVersion: v1
kind: Pod
metadata:
  name: {{ include "lograft.name" . }}-test
  namespace: {{ quote .Release.Namespace }}
  labels: {{ merge (include "lograft.labels" (list . "test") | fromJson) .Values.podLabels | toJson }}
  annotations:
    helm.sh/hook: test
    {{- range $name, $value := .Values.podAnnotations }}
    {{ quote $name }}: {{ quote $value }}
    {{- end }}
spec:
  restartPolicy: Never
  {{- include "lograft.taskSpec" . | nindent 2 }}
  {{- include "lograft.client" (list . (list "health" "--wait=1m")) | trim | nindent 2 }}

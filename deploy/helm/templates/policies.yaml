apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ .Release.Name }}
  {{- include "lograft.metadata" . | nindent 2 }}
spec:
  # Evict one pod at a time, so that the cluster keeps its quorum.
  maxUnavailable: 1
  selector:
    matchLabels: {app: {{ quote .Release.Name }}}
{{- if .Values.networkPolicy }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ .Release.Name }}
  {{- include "lograft.metadata" . | nindent 2 }}
spec:
  podSelector:
    matchLabels: {app: {{ quote .Release.Name }}}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 2379}, {port: 2381}]
    - ports: [{port: 2380}]
      from:
        - podSelector:
            matchLabels: {app: {{ quote .Release.Name }}}
{{- end }}

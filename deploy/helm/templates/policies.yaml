apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "lograft.name" . }}
  {{- include "lograft.metadata" (list .) | nindent 2 }}
spec:
  # Evict one pod at a time, so that the cluster keeps its quorum.
  maxUnavailable: 1
  {{- with .Values.unhealthyPodEvictionPolicy }}
  unhealthyPodEvictionPolicy: {{ . }}
  {{- end }}
  selector:
    matchLabels: {{ include "lograft.selector" . }}
{{- if .Values.networkPolicy }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "lograft.name" . }}
  {{- include "lograft.metadata" (list .) | nindent 2 }}
spec:
  podSelector:
    matchLabels: {{ include "lograft.selector" . }}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 2379}, {port: 2381}]
    - ports: [{port: 2380}]
      from:
        - podSelector:
            matchLabels: {{ include "lograft.selector" . }}
{{- end }}

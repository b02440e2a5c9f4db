{{- /*
A release remembers that its cluster has existed, so that pods which have all lost their volumes do not start an empty
one. This hook follows the one that verifies the members. No pod depends on it.
*/}}
{{- if not .Values.recoverFrom }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "lograft.name" . }}-state
  {{- include "lograft.metadata" (list .) | nindent 2 }}
  annotations:
    helm.sh/hook: post-install,post-upgrade,post-rollback
    helm.sh/hook-weight: "2"
    helm.sh/hook-delete-policy: before-hook-creation
data:
  initial-cluster-state: existing
{{- end }}

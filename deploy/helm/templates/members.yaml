# A node reads this list when it starts, so a change restarts no pod. While TLS is being turned on, pods of both
# kinds may start.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "lograft.name" . }}-members
  {{- include "lograft.metadata" . | nindent 2 }}
data:
  http: {{ include "lograft.members" (list . "http") }}
  https: {{ include "lograft.members" (list . "https") }}
  first_argument: health
---
{{- if .Values.recoverFrom }}
{{ include "lograft.job" (list . "recover" (include "lograft.recover" .)) }}
{{- else }}
{{- $members := include "lograft.members" (list . (include "lograft.scheme" .)) }}
{{ include "lograft.job" (list . "members" (include "lograft.client" (list . "member" "set" $members "--wait=1h"))) }}
{{- end }}

{{- define "lograft.recover" }}
containers:
  - name: lograft
    {{- include "lograft.container" . | nindent 4 }}
    resources: {{ toJson .Values.resources }}
    # This fails until the pod has stopped, because its data directory is locked.
    args: [recover, /var/lib/lograft/node, --yes]
    volumeMounts: [{name: data, mountPath: /var/lib/lograft}]
volumes:
  - name: data
    persistentVolumeClaim: {claimName: data-{{ .Values.recoverFrom }}}
{{- end }}

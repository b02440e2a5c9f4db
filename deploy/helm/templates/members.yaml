# A node reads this list when it starts, so a change restarts no pod. While TLS is being turned on, pods of both
# kinds may start.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "lograft.name" . }}-members
  {{- include "lograft.metadata" (list .) | nindent 2 }}
data:
  http: {{ include "lograft.members" (list . "http") }}
  https: {{ include "lograft.members" (list . "https") }}
{{- include "lograft.account" (list . "members" dict (include "lograft.membersRules" .)) }}
---
{{- if .Values.recoverFrom }}
{{ include "lograft.job" (list . "recover" (include "lograft.recover" .)) }}
{{- else }}
{{ include "lograft.membersJob" . }}
{{- end }}

{{- /* For the Job that sets the members, and for the hook that verifies them. */}}
{{- define "lograft.membersRules" }}
- {verbs: [get], apiGroups: [apps], resources: [statefulsets], resourceNames: [{{ include "lograft.name" . | quote }}]}
- {verbs: [get], apiGroups: [""], resources: [configmaps], resourceNames: [{{ include "lograft.name" . }}-state]}
{{- end }}

{{- /* This is not a hook, because new pods become ready only once they are members. */}}
{{- define "lograft.membersJob" -}}
{{ include "lograft.job" (list . "members" (include "lograft.setMembers" .)) }}
{{- end }}

{{- define "lograft.setMembers" }}
restartPolicy: OnFailure
{{ include "lograft.apiAccess" (printf "%s-members" (include "lograft.name" .)) }}
{{- include "lograft.client" (list . (include "lograft.chartArguments" (list . "members") | fromYamlArray)) }}
{{- end }}

{{- define "lograft.recover" }}
restartPolicy: OnFailure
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

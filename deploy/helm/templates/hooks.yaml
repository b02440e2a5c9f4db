{{- /*
One hook checks each change before it is applied, and another verifies its result. `lograft help helm-chart` describes
both. They mount no secret, and do not depend on `lookup` or `.Release.IsInstall`, which Argo CD does not provide.
*/}}
{{- $before := "pre-install,pre-upgrade,pre-rollback" }}
{{- $membersJob := (include "lograft.membersJob" . | fromYaml).metadata.name }}
{{- $change := dict "selector" (include "lograft.selector" . | fromJson) "membersJob" $membersJob }}
{{- $_ := set $change "storageSize" .Values.storage.size }}
{{- $_ := set $change "storageClass" (.Values.storage.className | default "") }}
{{- $_ := set $change "templateHash" (include "lograft.nodeTemplate" . | sha256sum) }}
{{- $_ := set $change "recovers" (not (empty .Values.recoverFrom)) }}

{{- /* The first hook runs before any ordinary object exists, so its service account is a hook too. */}}
{{- $annotations := dict "helm.sh/hook" $before "helm.sh/hook-weight" "0" }}
{{- $_ := set $annotations "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded" }}
{{- include "lograft.account" (list . "check" $annotations (include "lograft.checkRules" (list . $membersJob))) }}
---
{{ include "lograft.hook" (list . "check" $before "check" (printf "--change=%s" (toJson $change))) }}
{{- if not .Values.recoverFrom }}
---
{{- $wait := printf "--wait=%s" (.Values.membersTimeout | default "4m") }}
{{ include "lograft.hook" (list . "verify" "post-install,post-upgrade,post-rollback" "members" $wait) }}
{{- end }}

{{- /* Takes the root context, and the name of the Job that sets the members. */}}
{{- define "lograft.checkRules" }}
{{- $name := include "lograft.name" (first .) }}
- {verbs: [get], apiGroups: [apps], resources: [statefulsets], resourceNames: [{{ quote $name }}]}
- {verbs: [get], apiGroups: [""], resources: [pods], resourceNames: [{{ $name }}-0]}
- verbs: [get]
  apiGroups: [""]
  resources: [persistentvolumeclaims]
  resourceNames:
    {{- range until 9 }}
    - data-{{ $name }}-{{ . }}
    {{- end }}
- {verbs: [delete], apiGroups: [""], resources: [configmaps], resourceNames: [{{ $name }}-state]}
- {verbs: [delete], apiGroups: [batch], resources: [jobs], resourceNames: [{{ last . }}]}
{{- end }}

{{- /* Takes the root context, a subcommand of `lograft chart`, the events, the suffix of a service account, and a flag. */}}
{{- define "lograft.hook" -}}
{{- $root := first . -}}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ trunc 46 (include "lograft.name" $root) }}-{{ index . 1 }}-members
  {{- include "lograft.metadata" (slice . 0 2) | nindent 2 }}
  annotations:
    helm.sh/hook: {{ index . 2 }}
    helm.sh/hook-weight: "1"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 0
  template:
    {{- include "lograft.taskTemplate" (list $root (index . 1) (include "lograft.hookPod" .)) | nindent 4 }}
{{- end }}

{{- /* Takes the same list as "lograft.hook". */}}
{{- define "lograft.hookPod" }}
{{- $root := first . }}
restartPolicy: Never
{{ include "lograft.apiAccess" (printf "%s-%s" (include "lograft.name" $root) (index . 3)) }}
containers:
  - name: lograft
    {{- include "lograft.container" $root | nindent 4 }}
    {{- include "lograft.smallResources" $root | nindent 4 }}
    args: {{- include "lograft.chartArguments" (list $root (index . 1) (last .)) | nindent 6 }}
    terminationMessagePolicy: FallbackToLogsOnError
{{- end }}

{{- /*
A release remembers that its cluster has existed, so that pods which have all lost their volumes do not start an empty
one. The first hook waits until the cluster is healthy, and the second records that. No pod depends on either.
*/}}
{{- if not .Values.recoverFrom }}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "lograft.name" . }}-wait
  {{- include "lograft.metadata" . | nindent 2 }}
  annotations:
    helm.sh/hook: post-install,post-upgrade
    helm.sh/hook-weight: "0"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  {{- include "lograft.jobSpec" (list . "wait" (include "lograft.wait" .)) | nindent 2 }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "lograft.name" . }}-state
  {{- include "lograft.metadata" . | nindent 2 }}
  annotations:
    helm.sh/hook: post-install,post-upgrade
    helm.sh/hook-weight: "1"
    helm.sh/hook-delete-policy: before-hook-creation
data:
  initial-cluster-state: existing
  first_argument: --version
{{- end }}

{{- define "lograft.wait" }}
containers:
  - name: lograft
    {{- include "lograft.container" . | nindent 4 }}
    {{- include "lograft.smallResources" . | nindent 4 }}
    # Once the state is recorded, it overrides the first argument, and the Job succeeds at once. An upgrade therefore
    # never waits for a cluster that is down. The image has no shell that could test this.
    envFrom:
      - configMapRef: {name: {{ include "lograft.name" . }}-members}
      - configMapRef: {name: {{ include "lograft.name" . }}-state, optional: true}
    args:
      - $(first_argument)
      - --wait=1h
      - --endpoints=http://{{ include "lograft.name" . }}-0.{{ include "lograft.domain" . }}:2381
{{- end }}

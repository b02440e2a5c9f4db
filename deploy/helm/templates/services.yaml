apiVersion: v1
kind: Service
metadata:
  name: {{ include "lograft.name" . }}
  {{- include "lograft.metadata" (list .) | nindent 2 }}
  {{- with (.Values.service).annotations }}
  annotations: {{ toJson . }}
  {{- end }}
spec:
  type: {{ (.Values.service).type | default "ClusterIP" }}
  selector: {{ include "lograft.selector" . }}
  ports:
    - {name: client, port: 2379}
---
# Headless service that gives each pod a DNS name. Nodes must resolve each other before they are ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "lograft.name" . }}-nodes
  {{- include "lograft.metadata" (list .) | nindent 2 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{ include "lograft.selector" . }}
  ports:
    - {name: client, port: 2379}
    - {name: peer, port: 2380}

apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
  {{- include "lograft.metadata" . | nindent 2 }}
spec:
  selector: {app: {{ quote .Release.Name }}}
  ports:
    - {name: client, port: 2379}
---
# Headless service that gives each pod a DNS name. Nodes must resolve each other before they are ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-nodes
  {{- include "lograft.metadata" . | nindent 2 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: {{ quote .Release.Name }}}
  ports:
    - {name: client, port: 2379}
    - {name: peer, port: 2380}

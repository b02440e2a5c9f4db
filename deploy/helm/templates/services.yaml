apiVersion: v1
kind: Service
metadata:
  name: {{ include "lograft.name" . }}
  {{- include "lograft.metadata" . | nindent 2 }}
spec:
  selector: {app: {{ include "lograft.name" . | quote }}}
  ports:
    - {name: client, port: 2379}
---
# Headless service that gives each pod a DNS name. Nodes must resolve each other before they are ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "lograft.name" . }}-nodes
  {{- include "lograft.metadata" . | nindent 2 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: {{ include "lograft.name" . | quote }}}
  ports:
    - {name: client, port: 2379}
    - {name: peer, port: 2380}

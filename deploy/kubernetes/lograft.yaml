# Three nodes on Kubernetes, with a volume each.
#
#     kubectl apply -f deploy/kubernetes/lograft.yaml
#     kubectl exec lograft-0 -- /lograft status --cluster -w table
#
# A pod that has lost its volume rejoins by itself. If it does not become ready, this shows why:
#
#     kubectl exec lograft-0 -- /lograft doctor
#
# This file is rendered from the chart in deploy/helm with default values. Use the chart for TLS or other sizes.
#
# Clients inside the cluster use http://lograft:2379. TLS is off: a network policy restricts the peer port to the nodes,
# if your network plugin enforces policies.
---
# Source: lograft/templates/policies.yaml
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: lograft
spec:
  podSelector:
    matchLabels: {app: lograft}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 2379}, {port: 2381}]
    - ports: [{port: 2380}]
      from:
        - podSelector:
            matchLabels: {app: lograft}
---
# Source: lograft/templates/policies.yaml
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: lograft
spec:
  # Evict one pod at a time, so that the cluster keeps its quorum.
  maxUnavailable: 1
  selector:
    matchLabels: {app: lograft}
---
# Source: lograft/templates/services.yaml
apiVersion: v1
kind: Service
metadata:
  name: lograft
  labels: {app: lograft}
spec:
  selector: {app: lograft}
  ports:
    - {name: client, port: 2379}
---
# Source: lograft/templates/services.yaml
# Headless service that gives each pod a DNS name. Nodes must resolve each other before they are ready.
apiVersion: v1
kind: Service
metadata:
  name: lograft-nodes
  labels: {app: lograft}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: lograft}
  ports:
    - {name: client, port: 2379}
    - {name: peer, port: 2380}
---
# Source: lograft/templates/statefulset.yaml
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: lograft
  labels: {app: lograft}
spec:
  serviceName: lograft-nodes
  replicas: 3
  # Start all pods at once: bootstrap needs every initial member.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app: lograft}
  template:
    metadata:
      labels: {app: lograft}
      annotations:
        prometheus.io/scrape: "true"
        prometheus.io/port: "2381"
        prometheus.io/scheme: http
    spec:
      terminationGracePeriodSeconds: 60
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        seccompProfile: {type: RuntimeDefault}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {app: lograft}
      containers:
        - name: lograft
          image: "lograft:latest"
          imagePullPolicy: IfNotPresent
          args: [serve]
          env:
            - name: LOGRAFT_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - {name: LOGRAFT_DATA_DIR, value: /var/lib/lograft/node}
            # Allow the services' host names explicitly: they look like public domains if the namespace has the name of
            # a top-level domain.
            - {name: LOGRAFT_ALLOWED_HOST, value: "lograft.$(NAMESPACE),.lograft-nodes.$(NAMESPACE)"}
            # Listener for probes and Prometheus, without TLS or authentication.
            - {name: LOGRAFT_LISTEN_METRICS_URLS, value: "http://0.0.0.0:2381"}
            - {name: LOGRAFT_LISTEN_CLIENT_URLS, value: "http://0.0.0.0:2379"}
            - {name: LOGRAFT_LISTEN_PEER_URLS, value: "http://0.0.0.0:2380"}
            - {name: LOGRAFT_ADVERTISE_CLIENT_URLS, value: "http://$(LOGRAFT_NAME).lograft-nodes:2379"}
            - {name: LOGRAFT_INITIAL_ADVERTISE_PEER_URLS, value: "http://$(LOGRAFT_NAME).lograft-nodes:2380"}
            - name: LOGRAFT_INITIAL_CLUSTER
              value: "lograft-0=http://lograft-0.lograft-nodes:2380,lograft-1=http://lograft-1.lograft-nodes:2380,lograft-2=http://lograft-2.lograft-nodes:2380"
          ports:
            - {name: client, containerPort: 2379}
            - {name: peer, containerPort: 2380}
            - {name: metrics, containerPort: 2381}
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            periodSeconds: 2
          # A TCP probe succeeds even at the connection limit, so a connection flood cannot get the pod killed.
          livenessProbe:
            tcpSocket: {port: metrics}
            periodSeconds: 10
            failureThreshold: 6
          resources: {"requests":{"cpu":"250m","memory":"512Mi"}}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/lograft}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Gi}

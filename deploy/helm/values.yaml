# `lograft help kubernetes` and `lograft help helm-chart` explain these values.
# The chart needs Kubernetes 1.30 or later.

# Number of members: 3 or 5 for production. A Job adds or removes members when you change it.
replicas: 3

# How long a change waits until the members equal `replicas`. Keep it below Helm's --timeout, which is 5m by default.
membersTimeout: 4m

# The name of the objects, and their label app.kubernetes.io/instance; empty means the release's name. Set it in a
# subchart. Never change it later, because that starts a new, empty cluster.
fullnameOverride: ""

# Select the pods by the label `app`. A release that the chart of 0.5 or earlier has installed needs this.
legacySelector: false

image:
  repository: lograft
  # Empty means the chart's version.
  tag: ""
  pullPolicy: IfNotPresent

# Each node has its own persistent volume. An upgrade alone cannot change these values.
storage:
  # Enough for the largest state that Lograft suits. With the default memory limit, a new installation can use 2Gi.
  size: 10Gi
  # Storage class; empty means the default class. It must honor fsync, with low latency.
  className: ""

# A node keeps its data in memory. A limit of 512Mi holds 295 MiB: see `lograft help memory`.
resources:
  requests: {cpu: 250m}
  limits: {memory: 512Mi}

tls:
  # Name of a secret with tls.crt, tls.key and ca.crt, as cert-manager writes it. Enables TLS for clients and peers.
  # The certificate needs the usages `server auth` and `client auth`, and the names NAME.NAMESPACE.svc and
  # *.NAME-nodes.NAMESPACE.svc, with the name of the objects.
  secretName: ""
  # Name of another such secret. Clients then need a certificate from its ca.crt. The chart's jobs use its tls.crt.
  clientSecretName: ""

auth:
  # Name of a secret whose entry `token` is from `lograft token generate`. Enables authentication, with that token
  # for the user root.
  secretName: ""
  # Let every pod in Kubernetes read and write all keys. Without it, the chart needs auth.secretName or
  # tls.clientSecretName. It has no effect beside either.
  allowAnonymous: false
  # Accept the service account tokens of this Kubernetes that have this audience, such as lograft-prod. A pod then
  # needs no secret: `lograft binding set --issuer kubernetes` gives it its roles.
  kubernetesAudience: ""

# Continuous backup, for example to s3://bucket/prod.
backup:
  url: ""
  retention: 7d
  # Name of a secret with the AWS_* variables.
  secretName: ""
  # Name of a secret whose entry `key` is a file from `lograft backup-key`. It encrypts the backup.
  keySecretName: ""

# The continuous backup from which a new release starts, with the secrets above. It has no effect later.
restore:
  url: ""
  # A point in time, such as 2026-12-30T14:05:00Z; empty means the latest.
  at: ""
  # The series in `lograft backups`, if several clusters have used the URL. A restored cluster begins a new series.
  series: ""

# Name of the surviving pod after a quorum is lost for good. While it is set, all pods are stopped, and a Job turns
# that pod's volume into a new cluster.
recoverFrom: ""

# Any other setting of `lograft serve`, for example `max-request-bytes: 4MiB`.
settings: {}

# Further volumes, mounts and variables of the nodes, as in a pod's spec: for example, for a CRL or a private CA.
# A variable replaces the chart's own of that name.
extraVolumes: []
extraVolumeMounts: []
extraEnv: []

# Further fields of every pod, such as tolerations, affinity, imagePullSecrets or serviceAccountName. The Jobs that use
# the Kubernetes API keep their own service accounts.
podSpec:
  # imagePullSecrets: [{name: registry}]
  # tolerations: [{key: dedicated, operator: Exists}]
  # On OpenShift, set runAsUser, runAsGroup and fsGroup to null.
  securityContext:
    runAsNonRoot: true
    runAsUser: 65532
    runAsGroup: 65532
    fsGroup: 65532
    seccompProfile: {type: RuntimeDefault}

# Further metadata of every pod.
podLabels: {}
podAnnotations: {}

# The Service for clients.
service:
  type: ClusterIP
  annotations: {}

# Of the disruption budget. AlwaysAllow lets a drain evict a pod that is not ready, even if others are down too.
unhealthyPodEvictionPolicy: IfHealthyBudget

# A PodMonitor, for the Prometheus Operator.
podMonitor:
  enabled: false
  # The labels by which your Prometheus selects it.
  labels: {}

# Restrict the peer port to the nodes, if the network plugin enforces policies.
networkPolicy: true

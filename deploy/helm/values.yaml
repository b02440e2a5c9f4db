# Number of initial members: 3 or 5. To add a node later, raise this number and add the member:
#     kubectl exec lograft-0 -- /lograft member add lograft-3 http://lograft-3.lograft-nodes:2380
replicas: 3

image:
  repository: lograft
  tag: latest
  pullPolicy: IfNotPresent

# Each node has its own persistent volume.
storage:
  size: 10Gi
  # Storage class; empty means the default class. It must honor fsync, with low latency.
  className: ""

# Add `limits: {memory: ...}`, or a pod takes the whole machine for its budget. A limit of 512Mi holds 295 MiB of
# data: see `lograft help memory`.
resources:
  requests: {cpu: 250m, memory: 512Mi}

# Name of a secret with ca.crt and each pod's NAME.crt and NAME.key. Enables TLS on the client and peer ports:
#     lograft cert all lograft-0 lograft-1 lograft-2 \
#         --host lograft,lograft.NAMESPACE.svc,lograft-0.lograft-nodes,lograft-1.lograft-nodes,lograft-2.lograft-nodes
#     kubectl create secret generic lograft-certs --from-file=certs/{ca.crt,lograft-{0,1,2}.{crt,key}}
# Keep ca.key and admin.key out of the secret: they grant full access. Each pod mounts only its own key, so updated
# files take effect after a restart: kubectl rollout restart statefulset/lograft
tls:
  secretName: ""
  # Require client certificates, issued by a separate CA whose certificate is clients.crt in the secret:
  #     lograft cert ca --dir clients && lograft cert client admin --dir clients
  # Add --from-file=clients.crt=clients/ca.crt to the command that creates the secret.
  clientCertAuth: false

# Continuous backup, for example to s3://bucket/prod.
backup:
  url: ""
  retention: 7d
  # Name of a secret with the AWS_* variables.
  secretName: ""
  # Name of a secret whose entry `key` is a file from `lograft backup-key`. It encrypts the backup.
  keySecretName: ""

# A service account, such as one that is bound to an IAM role for the backup.
serviceAccountName: ""

# Any other setting of `lograft serve`, for example `max-request-bytes: 4MiB`.
settings: {}

# Restrict the peer port to the nodes, if the network plugin enforces policies.
networkPolicy: true

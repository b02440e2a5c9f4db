"""Takes one cluster from etcd through an upgrade and many faults to a restore, while checked clients use it.

docs/TESTING.md lists the steps and the checks. The run needs root, iptables, micromamba, 4 GB in TMPDIR, and systemd
unless the machine has cgroup v1. It uses no port of the host.
"""

import os

# gRPC reads these when it is imported.
os.environ.update(GRPC_ENABLE_FORK_SUPPORT="0", GRPC_VERBOSITY="NONE")

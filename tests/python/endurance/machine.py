"""A member's network namespace and cgroup, and what can be measured there."""

import contextlib
import os
import re
from pathlib import Path

from ..sandbox import (
    Failure,
    request,
    run,
    wait_for,
)

HOSTS = {"n1": "10.9.1.11", "n2": "10.9.1.12", "n3": "10.9.1.13"}
METRICS_PORT = 2381
MIB = 1 << 20


class Machine:
    """Outlives the processes of one member."""

    def __init__(self, sandbox, name):
        self.name = name
        self.files = sandbox.directory / name / "member"
        self.metrics_url = f"http://{HOSTS[name]}:{METRICS_PORT}"

        # A namespace without a name needs no cleanup: it ends with its last process.
        holder = sandbox.start("network", "unshare", "--net", "sleep", "infinity")
        namespace = f"/proc/{holder.pid}/ns/net"
        wait_for("a network namespace", lambda: os.readlink(namespace) != os.readlink("/proc/self/ns/net"))
        self.enter = ["nsenter", f"--net={namespace}"]
        run("ip", *f"link add {name} up master host type veth peer name eth0 netns {holder.pid}".split())
        run(*self.enter, "ip", "-batch", "-", stdin=f"link set lo up\nlink set eth0 up\naddress add {HOSTS[name]}/24 dev eth0\n")

        self.cgroup_v1 = None
        if own := re.search(r":memory:/(.*)", Path("/proc/self/cgroup").read_text()):
            self.cgroup_v1 = Path("/sys/fs/cgroup/memory", own[1], f"endurance-{os.getpid()}-{name}")
            self.cgroup_v1.mkdir()
            sandbox.callback(self.cgroup_v1.rmdir)
            (self.cgroup_v1 / "memory.swappiness").write_text("0")

    def launcher(self, limit_mib):
        """Returns a command that executes its arguments on this machine, and keeps its process id."""
        if not self.cgroup_v1:
            return ["systemd-run", "--scope", "--collect", f"-pMemoryMax={limit_mib}M", "-pMemorySwapMax=0", *self.enter]
        (self.cgroup_v1 / "memory.limit_in_bytes").write_text(f"{limit_mib}M")
        return ["sh", "-c", 'echo $$ >"$0" && exec "$@"', self.cgroup_v1 / "cgroup.procs", *self.enter]

    @contextlib.contextmanager
    def partitioned(self):
        """Drops the packets between a member and its peers. Clients still reach it."""
        iptables = [*self.enter, "iptables", "--wait"]
        peers = ",".join(host for name, host in HOSTS.items() if name != self.name)
        run(*iptables, "--append", "INPUT", "--source", peers, "--jump", "DROP")
        run(*iptables, "--append", "OUTPUT", "--destination", peers, "--jump", "DROP")
        yield
        run(*iptables, "--flush")

    def get(self, path):
        return request(self.metrics_url + path)

    def metric(self, prefix):
        """Returns the sum of the series that begin with `prefix`."""
        lines = self.get("/metrics").read().decode().splitlines()
        values = [float(line.split()[-1]) for line in lines if line.startswith(prefix)]
        if not values:
            raise Failure(f"{self.name} has no metric {prefix}")
        return sum(values)

    def usage(self, process):
        """Returns what the kernel reports. Raises OSError if the member is exiting or deleting a file."""
        _, resident, shared, *_ = map(int, Path(f"/proc/{process.pid}/statm").read_text().split())
        # etcd's files are in subdirectories, and stay after the takeover.
        files = list(self.files.iterdir())
        segments = sum(file.suffix == ".log" for file in files)
        return {
            "memory_mib": (resident - shared) * os.sysconf("SC_PAGESIZE") / MIB,
            # Each segment is open, and their number swings with the disk usage.
            "descriptors": max(0, len(os.listdir(f"/proc/{process.pid}/fd")) - segments),
            "disk_mib": sum(file.stat().st_blocks for file in files) * 512 / MIB,
        }

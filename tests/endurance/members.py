"""Three members, each with a network namespace and a cgroup of its own."""

import contextlib
import json
import os
import re
import shutil
import signal
from pathlib import Path

from etcd_programs import STEP_LIMIT_S, Failure, MovingCluster, enter_private_network, request, run, wait_for

METRICS_PORT = 2381
MIB = 1 << 20


class Machine:
    """Outlives the processes of one member."""

    def __init__(self, sandbox, name, address):
        # A namespace without a name needs no cleanup: it ends with its last process.
        holder = sandbox.start("network", "unshare", "--net", "sleep", "infinity")
        namespace = f"/proc/{holder.pid}/ns/net"
        wait_for("a network namespace", lambda: os.readlink(namespace) != os.readlink("/proc/self/ns/net"))
        self.enter = ["nsenter", f"--net={namespace}"]
        run("ip", *f"link add {name} up master host type veth peer name eth0 netns {holder.pid}".split())
        run(*self.enter, "ip", "-batch", "-", stdin=f"link set lo up\nlink set eth0 up\naddress add {address}/24 dev eth0\n")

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


class Members(MovingCluster):
    HOSTS = {"n1": "10.9.1.11", "n2": "10.9.1.12", "n3": "10.9.1.13"}
    WITH_WAL_DIR = None

    def __init__(self, sandbox, tools, lograft):
        enter_private_network()
        super().__init__(sandbox, tools)
        self.lograft = lograft
        self.machines = {name: Machine(sandbox, name, host) for name, host in self.HOSTS.items()}
        self.running = {}

    def use(self, limit_mib, *server):
        """Sets what members run from their next start on."""
        self.limit_mib = limit_mib
        self.server = server

    def launch(self, *names):
        for name in names:
            self.running[name] = self.start_member(
                name, *self.machines[name].launcher(self.limit_mib), *self.server,
                f"--listen-metrics-urls=http://{self.HOSTS[name]}:{METRICS_PORT}",
            )

    def halt(self, number, *names):
        self.check_alive()
        processes = [self.running.pop(name) for name in names]
        for process in processes:
            process.send_signal(number)
        for process in processes:
            if process.wait(STEP_LIMIT_S) not in (0, -number):
                raise Failure(f"one of {names} exited with {process.returncode} after {number.name}")

    def destroy(self, *names):
        self.halt(signal.SIGKILL, *names)
        for name in names:
            shutil.rmtree(self.files(name).parent)

    def check_alive(self):
        for name, process in self.running.items():
            if process.poll() is not None:
                raise Failure(f"{name} exited with {process.returncode}; -9 means that it ran out of memory")

    @contextlib.contextmanager
    def partitioned(self, name):
        """Drops the packets between a member and its peers. Clients still reach it."""
        iptables = [*self.machines[name].enter, "iptables", "--wait"]
        peers = ",".join(self.HOSTS[other] for other in self.others(name))
        run(*iptables, "--append", "INPUT", "--source", peers, "--jump", "DROP")
        run(*iptables, "--append", "OUTPUT", "--destination", peers, "--jump", "DROP")
        yield
        run(*iptables, "--flush")

    def others(self, name):
        return [other for other in self.HOSTS if other != name]

    def files(self, name):
        return self.sandbox.directory / name / "member"

    def command(self, words, *names):
        """Returns an operator's `lograft` command for these members, by default all that run."""
        tls = [f"--cacert={self.pki}/ca.crt", f"--cert={self.pki}/apiserver.crt", f"--key={self.pki}/apiserver.key"]
        endpoints = ",".join(self.urls[name] for name in names or self.running)
        return [self.lograft, *words.split(), *tls, f"--endpoints={endpoints}", "--command-timeout=60s"]

    def cli(self, words, *names):
        return run(*self.command(words, *names))

    def status(self, name):
        return json.loads(self.cli("status -w json", name))[0]["status"]

    def make_leader(self, name):
        wait_for(f"{name} to lead", lambda: self.status(name)["role"] == "leader" or self.cli(f"move-leader {name}"))

    def get(self, name, path):
        return request(f"http://{self.HOSTS[name]}:{METRICS_PORT}{path}")

    def metric(self, name, prefix):
        """Returns the sum of the series that begin with `prefix`."""
        lines = self.get(name, "/metrics").read().decode().splitlines()
        values = [float(line.split()[-1]) for line in lines if line.startswith(prefix)]
        if not values:
            raise Failure(f"{name} has no metric {prefix}")
        return sum(values)

    def usage(self):
        """Returns what the kernel reports for each member, unless the member is exiting or deleting a file."""
        usage = {}
        for name, process in self.running.copy().items():
            with contextlib.suppress(OSError):
                _, resident, shared, *_ = map(int, Path(f"/proc/{process.pid}/statm").read_text().split())
                # etcd's files are in subdirectories, and stay after the takeover.
                files = list(self.files(name).iterdir())
                segments = sum(file.suffix == ".log" for file in files)
                usage[name] = {
                    "memory_mib": (resident - shared) * os.sysconf("SC_PAGESIZE") / MIB,
                    # Each segment is open, and their number swings with the disk usage.
                    "descriptors": max(0, len(os.listdir(f"/proc/{process.pid}/fd")) - segments),
                    "disk_mib": sum(file.stat().st_blocks for file in files) * 512 / MIB,
                }
        return usage

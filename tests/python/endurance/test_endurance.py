"""The schedule and the checks of the endurance run."""

import contextlib
import gc
import itertools
import json
import os
import re
import shutil
import statistics
import subprocess
import threading
import time
from signal import SIGTERM

import pytest

from ..etcd import API_SERVER_TLS, Etcd, secured_cluster
from ..kubernetes import ApiServer
from ..sandbox import STEP_LIMIT_S, expect, private_network, run, wait_for
from . import chart
from .clients import ABSENT, PREFIX, VALUE_BYTES, EtcdApi, KubernetesApi, NativeApi, Watcher, Writer
from .machine import HOSTS, MIB, Machine

ALL = tuple(HOSTS)
# Runs without a restart during all faults, so that a leak adds up. It leads between the faults, because its memory
# depends on its role.
SURVIVOR = "n1"
LIMIT_MIB = 128
# etcd does not adapt to a memory limit, so it needs a higher one, and compactions.
ETCD_LIMIT_MIB = 256
COMPACTION = "--auto-compaction-retention=30s"
# Several election timeouts.
FAULT_S = 5
MAX_LOSS_S = 10
MAX_GROWTH = {"memory_mib": 8, "descriptors": 5}
# At this memory limit, a snapshot has up to 55 MiB of history. The next one is due after 160 MiB of log, plus twice the
# history beyond 32 MiB: see `history_threshold_bytes`.
SNAPSHOT_MIB = 65
SNAPSHOT_INTERVAL_MIB = 160 + 2 * (55 - 32)
SEGMENT_MIB = 4
# Disk usage is a sawtooth with a period of minutes, so it has a ceiling instead of a limit on its growth. It peaks as a
# third snapshot is completed. Two segments are partly used, one is prepared, and one covers the writes in the meantime.
MAX_DISK_MIB = 2 * SNAPSHOT_INTERVAL_MIB + 3 * SNAPSHOT_MIB + 4 * SEGMENT_MIB


def flip_bit(path, offset):
    with open(path, "r+b") as file:
        byte = os.pread(file.fileno(), 1, offset)[0]
        os.pwrite(file.fileno(), bytes([byte ^ 1]), offset)
        os.fsync(file)


class Endurance:
    def __init__(self, sandbox, lograft, previous, tools, journal):
        self.sandbox, self.lograft, self.previous, self.tools, self.journal = sandbox, lograft, previous, tools, journal
        self.machines = {name: Machine(sandbox, name) for name in ALL}
        self.cluster = secured_cluster(sandbox, lograft, HOSTS)
        self.cluster.client_flags.append("--command-timeout=60s")
        for name, machine in self.machines.items():
            self.cluster.flags[name].append(f"--listen-metrics-urls={machine.metrics_url}")
        self.etcd = Etcd(self.cluster, tools)
        self.backup = sandbox.directory / "backup"
        self.backup_key = sandbox.directory / "backup.key"
        self.writers, self.watchers, self.clients, self.errors, self.usage, self.results = [], [], [], [], [], []
        self.stopped = threading.Event()
        self.finished = threading.Event()

    def run(self, minutes):
        cycle = itertools.cycle([self.kill_leader, self.partition_leader, self.kill_majority, self.partition_follower])
        faults = list(itertools.islice(cycle, max(4, minutes // 2)))
        for fifth, fault in enumerate([self.flip_in_snapshot, self.flip_in_log, self.replace, self.lose_volume], 1):
            faults.insert(len(faults) * fifth // 5, fault)
        # The times are fractions of the run. A step that takes too long delays the next ones.
        schedule = [(0.04, self.take_over), (0.08, self.upgrade), (0.12, self.finalize), (0.15, self.back_up)]
        schedule += [(0.18, lambda: self.fill(max(40, minutes * 6))), (0.3, self.usage.clear)]
        schedule += [(0.3 + 0.65 * number / len(faults), fault) for number, fault in enumerate(faults)]
        schedule += [(0.95, self.destroy_and_restore), (1, self.check_cluster)]

        self.start_etcd()
        self.started_at = time.monotonic()
        sampler = self.spawn(self.sample)
        try:
            self.mark("step", "etcd")
            for fraction, step in schedule:
                self.pause(fraction * minutes * 60 - self.elapsed_s())
                step()
                self.await_service(*ALL)
                if step in faults:
                    self.cluster.make_leader(SURVIVOR)
        finally:
            self.stopped.set()
            self.finished.set()
            sampler.join()
            # Its graceful shutdown would wait for the members.
            self.kubernetes.api.server.process.kill()
        self.check_growth()

        writes = sum(len(writer.acknowledged) for writer in self.writers)
        return "; ".join([f"{self.elapsed_s() / 60:.0f} minutes, {len(faults)} faults, {writes} checked writes", *self.results])

    # Clients and samples

    def spawn(self, function, *arguments):
        def guarded():
            try:
                function(*arguments)
            except Exception as error:
                self.errors.append(error)

        thread = threading.Thread(target=guarded, daemon=True)
        thread.start()
        return thread

    def start_clients(self, *clients):
        self.clients += [self.spawn(client.run, self.stopped) for client in clients]

    def add_load(self, api, revision):
        writers = [Writer(api(self.cluster), f"{PREFIX}{api.__name__}/{number}/", 200, 12) for number in range(2)]
        watcher = Watcher(api(self.cluster), revision)
        self.writers += writers
        self.watchers.append(watcher)
        self.start_clients(*writers, watcher)

    def elapsed_s(self):
        return time.monotonic() - self.started_at

    def record(self, **fields):
        self.journal.write(json.dumps({"time_s": self.elapsed_s(), **fields}).encode() + b"\n")

    def mark(self, kind, text):
        self.record(kind=kind, text=text)
        print(f"[{self.elapsed_s():6.1f} s] {text}", flush=True)

    def sample(self):
        while not self.finished.wait(1):
            latencies_ms = {}
            for writer in self.writers:
                while writer.latencies_ms:
                    latencies_ms.setdefault(writer.api.NAME, []).append(round(writer.latencies_ms.popleft(), 2))
            usage = {}
            for name, process in self.cluster.running.copy().items():
                with contextlib.suppress(OSError):
                    usage[name] = self.machines[name].usage(process)
            self.record(kind="sample", latencies_ms=latencies_ms, usage=usage)
            if SURVIVOR in usage:
                self.usage.append(usage[SURVIVOR])

    def raise_errors(self):
        self.cluster.check_alive()
        if self.errors:
            raise self.errors[0]

    def pause(self, seconds):
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline:
            self.raise_errors()
            time.sleep(0.2)

    def wait(self, what, probe):
        return wait_for(what, lambda: self.raise_errors() or probe())

    def await_service(self, *names):
        """Waits until the clients of both APIs use these members; if those are all, also for Kubernetes and watches."""
        now = time.monotonic()
        direct = [writer for writer in self.writers if writer is not self.kubernetes]
        self.wait(f"responses of {names}", lambda: all(w.api.served_at[name] > now for w in direct for name in names))
        for writer in self.writers if names == ALL else direct:
            writes = writer.acknowledged
            self.wait(f"a write through {writer.api.NAME}", lambda: writes and writes[-1].acknowledged_at > now)
        if names == ALL:
            revision = direct[0].acknowledged[-1].version.revision
            self.wait("the watches to catch up", lambda: all(watcher.revision >= revision for watcher in self.watchers))

    # From etcd to the current release

    def limit_memory(self, limit_mib):
        self.cluster.launchers = {name: machine.launcher(limit_mib) for name, machine in self.machines.items()}

    def start_etcd(self):
        self.limit_memory(ETCD_LIMIT_MIB)
        self.cluster.use(self.etcd.server, COMPACTION)
        self.cluster.start(*ALL)
        self.wait("etcd", lambda: all(self.machines[name].get("/readyz").status == 200 for name in ALL))
        for words in (
            "user add root:secret", "user add apiserver --no-password", "user add client --no-password", "role add load",
            f"role grant-permission load readwrite {PREFIX} --prefix", "user grant-role client load",
            "user grant-role apiserver root", "user grant-role root root", "auth enable",
        ):
            self.etcd.ctl(words, user="")

        server = ApiServer(self.sandbox, self.cluster.endpoints, self.tools, *API_SERVER_TLS)
        self.kubernetes = Writer(KubernetesApi(server), "map-", 100, 3)
        self.add_load(EtcdApi, json.loads(self.etcd.ctl("get none -w json"))["header"]["revision"])
        self.writers.append(self.kubernetes)
        self.start_clients(self.kubernetes)

    def take_over(self):
        self.mark("step", f"takeover by {run(self.previous, '--version').split()[1]}")
        self.cluster.kill(*ALL)
        self.limit_memory(LIMIT_MIB)
        self.cluster.use(self.previous, "etcd", COMPACTION)
        self.cluster.start(*ALL)
        self.await_service(*ALL)
        self.add_load(NativeApi, self.watchers[0].revision)

    def roll(self, *server):
        self.cluster.use(*server)
        for name in ALL:
            self.cluster.stop(SIGTERM, name)
            self.cluster.start(name)
            self.await_service(*ALL)

    def upgrade(self):
        self.mark("step", "rolling upgrade")
        self.roll(self.lograft, "etcd", COMPACTION)

    def finalize(self):
        def state():
            return json.loads(self.cluster.run("upgrade", "-w", "json"))["state"]

        self.mark("step", "finalization")
        if not self.previous.samefile(self.lograft):
            self.wait("an upgrade that can be finalized", lambda: state() == "ready")
        self.cluster.run("upgrade", "--finalize")
        self.wait("the new feature level", lambda: state() == "current")

    def back_up(self):
        self.mark("step", "encrypted backup")
        run(self.lograft, "backup-key", self.backup_key)
        settings = [f"LOGRAFT_BACKUP_URL={self.backup.as_uri()}", f"LOGRAFT_BACKUP_KEY_FILE={self.backup_key}"]
        self.roll("env", *settings, self.lograft, "etcd")

    def fill(self, seconds):
        """Brings the history, the request ids and the log to their limits, so that any later growth is a leak."""
        self.mark("step", "extra load")
        self.cluster.make_leader(SURVIVOR)
        load = f"bench --check --request-ids --keys=100 --value-bytes={VALUE_BYTES} --rate=200 --duration={seconds}s"
        bench = self.sandbox.start("bench", *self.cluster.command(*load.split()))
        self.pause(seconds)
        expect("lograft bench --check passes", bench.wait(STEP_LIMIT_S), 0)
        self.check_cluster()

    # Faults

    def kill_leader(self):
        self.cluster.make_leader("n2")
        self.mark("kill", "kill the leader n2")
        self.cluster.kill("n2")
        self.await_service(*self.cluster.others("n2"))
        self.pause(FAULT_S)
        self.cluster.start("n2")

    def kill_majority(self):
        self.mark("kill", "kill n2 and n3")
        self.cluster.kill("n2", "n3")
        self.cluster.start("n2", "n3")

    def partition_leader(self):
        self.partition("leader", SURVIVOR)

    def partition_follower(self):
        self.partition("follower", "n3")

    def partition(self, role, name):
        self.cluster.make_leader(SURVIVOR)
        self.mark("partition", f"partition the {role} {name}")
        with self.machines[name].partitioned():
            self.pause(FAULT_S)
            self.await_service(*self.cluster.others(name))
            expect(f"{name} serves no linearizable read", self.machines[name].get("/readyz").status, 503)

    def flip_in_snapshot(self):
        self.mark("step", "bit flip in a snapshot")
        snapshot = max(self.machines["n2"].files.glob("*.db"))
        flip_bit(snapshot, snapshot.stat().st_size // 2)
        # The file would be obsolete before the next periodic scrub. The command fails if it finds corruption.
        with contextlib.suppress(subprocess.CalledProcessError):
            self.cluster.run("verify", node="n2")
        self.await_repair("n2", "snapshot")

    def flip_in_log(self):
        self.mark("step", "bit flip in the log")
        # No snapshot covers the entry, and more entries follow it, so that only a peer can supply it.
        self.cluster.run("snapshot", node="n2")
        self.await_service(*ALL)
        value = f"{self.writers[0].acknowledged[-1].version.tag};".encode()
        self.await_service(*ALL)
        self.cluster.stop(SIGTERM, "n2")
        segment = max(path for path in self.machines["n2"].files.glob("*.log") if value in path.read_bytes())
        flip_bit(segment, segment.read_bytes().rindex(value))
        self.cluster.start("n2")
        self.await_service(*ALL)
        self.await_repair("n2", "log")

    def await_repair(self, name, kind):
        self.wait(f"the repair of the {kind}", lambda: self.machines[name].metric(f'lograft_repairs_total{{kind="{kind}"}}'))
        detected = self.machines[name].metric(f'lograft_corruptions_total{{kind="{kind}"}}')
        expect(f"{name} has detected and repaired one corrupt {kind}", detected, 1)

    def replace(self):
        self.mark("step", "n3 replaced")
        self.cluster.kill("n3")
        self.cluster.wipe("n3")
        self.await_service(*self.cluster.others("n3"))
        self.cluster.run("member", "replace", "n3")
        self.cluster.start("n3")
        self.wait("n3 to vote", lambda: self.voter_id("n3"))

    def lose_volume(self):
        """No operator helps. This is not among the repeated faults, because a member rejoins at most thrice an hour."""
        self.mark("step", "n3 loses its volume")
        old_id = self.wait("n3 to vote", lambda: self.voter_id("n3"))
        self.cluster.kill("n3")
        self.cluster.wipe("n3")
        self.cluster.start("n3")
        self.await_service(*self.cluster.others("n3"))
        self.wait("n3 to vote with a new id", lambda: self.voter_id("n3") not in (None, old_id))
        self.cluster.run("verify", "--cluster")

    def voter_id(self, name):
        """Returns None unless the member votes."""
        voter = re.search(rf"(\w+), {name}, voter", self.cluster.run("member", "list", node=SURVIVOR))
        return voter[1] if voter else None

    def destroy_and_restore(self):
        self.steady_usage = self.usage.copy()
        incidents = [self.machines[name].metric("lograft_corruptions_total") for name in ALL]
        expect("only the flipped bits were reported as corruption", incidents, [0, 2, 0])
        self.await_service(*ALL)

        self.mark("step", "disks destroyed, restore")
        destroyed_at = time.monotonic()
        self.cluster.kill(*ALL)
        self.cluster.wipe(*ALL)
        self.stopped.set()
        self.wait("the clients to stop", lambda: not any(thread.is_alive() for thread in self.clients))
        writes = [write for writer in self.writers for write in writer.acknowledged]
        for watcher in self.watchers:
            expect(f"the {len(watcher.seen)} events of {watcher.api.NAME} lack no write", watcher.missed(writes), set())
        self.watchers.clear()

        for name in ALL:
            flags = [flag for flag in self.cluster.identity(name) if flag.startswith(("--name=", "--initial-cluster="))]
            flags += [f"--data-dir={self.machines[name].files}", f"--backup-key-file={self.backup_key}"]
            run(self.lograft, "restore", self.backup.as_uri(), *flags)
        self.cluster.start(*ALL)
        self.check_restored(destroyed_at)
        self.stopped.clear()
        self.start_clients(*self.writers)

        readable = [path for path in self.backup.rglob("*") if path.is_file() and b"x" * 64 in path.read_bytes()]
        expect("no value is readable in the backup", readable, [])

    # Checks

    def check_restored(self, destroyed_at):
        for writer in self.writers:
            self.wait(f"the restored keys through {writer.api.NAME}", writer.adopt_restored)
        lost = [write for writer in self.writers for write in writer.lost()]
        loss_s = destroyed_at - min((write.acknowledged_at for write in lost), default=destroyed_at)
        result = f"the restore lost {len(lost)} writes of the last {loss_s:.1f} s"
        expect(f"{result}, within {MAX_LOSS_S} s", loss_s <= MAX_LOSS_S, True)
        self.results.append(result)

        newest = max(version.revision for writer in self.writers for version in writer.latest.values())
        expect("no lost write precedes a restored one", [write for write in lost if write.version.revision < newest], [])
        objects = {key: version for key, version in self.kubernetes.latest.items() if version != ABSENT}
        self.wait("the restored objects in the cache of kube-apiserver", lambda: self.kubernetes.api.cached() == objects)

    def check_cluster(self):
        limits = {self.machines[name].metric("lograft_memory_limit_bytes") / MIB for name in ALL}
        expect("the members have the memory limit of their cgroups", limits, {LIMIT_MIB})
        expect("auth is enabled", "Status: true" in self.etcd.ctl("auth status"), True)
        self.cluster.run("verify", "--cluster")

    def check_growth(self):
        """Compares medians, which ignore the peaks of snapshots and faults."""
        third = len(self.steady_usage) // 3
        for figure, allowed in MAX_GROWTH.items():
            values = [usage[figure] for usage in self.steady_usage]
            first = statistics.median(values[:third])
            last = statistics.median(values[-third:])
            result = f"{figure} {first:.0f} to {last:.0f}"
            expect(f"{SURVIVOR} levels off: {result}", last - first <= allowed, True)
            self.results.append(result)

        peak_mib = max(usage["disk_mib"] for usage in self.steady_usage)
        result = f"disk_mib at most {peak_mib:.0f}"
        expect(f"{SURVIVOR} levels off: {result}", peak_mib <= MAX_DISK_MIB, True)
        self.results.append(result)


@pytest.mark.tools("etcd", "kubernetes")
@pytest.mark.timeout(0)
def test_endurance(sandbox, lograft, previous_lograft, tools, pytestconfig):
    assert shutil.which("iptables"), "iptables is missing: install it"
    sandbox.enter_context(private_network())
    # Full collections over the recorded writes would show as a latency that grows with time.
    sandbox.callback(gc.set_threshold, *gc.get_threshold())
    gc.set_threshold(700, 10, 1 << 30)
    samples = tools / "endurance/samples.jsonl"
    samples.parent.mkdir(exist_ok=True)

    try:
        with open(samples, "wb", buffering=0) as journal:
            endurance = Endurance(sandbox, lograft, previous_lograft, tools, journal)
            summary = endurance.run(pytestconfig.getoption("minutes"))
    finally:
        chart.draw(samples, samples.with_name("chart.svg"))
    print(f"summary: endurance: {summary}")

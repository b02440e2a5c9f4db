"""Times whole commands on three Lograft nodes, and their nearest equivalents on three etcd nodes.

    scripts/bench features PATH/etcd PATH/lograft

etcdctl and etcdutl must be beside etcd. The stores alternate, and each figure is a median. A far client has a
round trip of 40 ms to its node, without a limit on the bandwidth.
"""

import asyncio
import contextlib
import json
import re
import shutil
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

from tests.python.cluster import Cluster, to_base64
from tests.python.sandbox import Sandbox, isolate, request, wait_for

KEYS, VALUE_BYTES, LEASES, ROUNDS, ONE_WAY_S = 100_000, 1000, 1000, 5, 0.02

Action = Callable[[], object]


async def relay(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Passes each chunk on after the delay of one way."""
    chunks: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue()

    async def deliver() -> None:
        while (chunk := await chunks.get())[1]:
            await asyncio.sleep(chunk[0] - time.monotonic())
            writer.write(chunk[1])
        writer.close()

    delivery = asyncio.create_task(deliver())
    with contextlib.suppress(ConnectionError):
        while data := await reader.read(1 << 20):
            chunks.put_nowait((time.monotonic() + ONE_WAY_S, data))
    chunks.put_nowait((0, b""))
    await delivery


def far_endpoint(port: int) -> str:
    """Starts a proxy that delays the traffic to a local port."""

    async def connect(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        answers, requests = await asyncio.open_connection("127.0.0.1", port)
        await asyncio.gather(relay(reader, requests), relay(answers, writer))

    loop = asyncio.new_event_loop()
    server = loop.run_until_complete(asyncio.start_server(connect, "127.0.0.1", 0))
    threading.Thread(target=loop.run_forever, daemon=True).start()
    return f"127.0.0.1:{server.sockets[0].getsockname()[1]}"


def execute(*command: str | Path) -> None:
    # With a timeout, Python would poll for the exit, which rounds short times up.
    subprocess.run(command, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, check=True)


class Store:
    """A filled cluster, and its command-line client."""

    def __init__(self, cluster: Cluster, program: Path) -> None:
        self.cluster = cluster.start().wait_until_ready()
        self.program = program
        self.endpoints = {"near": cluster.endpoints[0], "far": far_endpoint(cluster.ports["n1"])}
        self.backup = cluster.directory / "backup.db"
        self.restored = cluster.directory / "restored"
        value = to_base64("x" * VALUE_BYTES)
        for first in range(0, KEYS, 100):
            keys = (to_base64(f"bulk/{number:06}") for number in range(first, first + 100))
            cluster.http("POST", "/v3/kv/txn", {"success": [{"requestPut": {"key": key, "value": value}} for key in keys]})
        for _ in range(LEASES):
            cluster.http("POST", "/v3/lease/grant", {"TTL": 3600})

    def run(self, place: str, words: str) -> None:
        execute(self.program, f"--endpoints={self.endpoints.get(place, place)}", *words.split())

    def save(self, words: str) -> None:
        self.backup.unlink(missing_ok=True)
        self.run("near", f"{words} {self.backup}")

    def restore(self, *command: str | Path) -> None:
        shutil.rmtree(self.restored, ignore_errors=True)
        execute(*command, "--data-dir", self.restored)

    def write_and_hear(self) -> None:
        """Writes a key 100 times, each after the event of the last."""
        watch = {"create_request": {"key": to_base64("heard")}}
        with request(self.cluster.urls["n1"] + "/v3/watch", "POST", watch) as events:
            events.readline()
            for _ in range(100):
                self.cluster.http("POST", "/v3/kv/put", {"key": to_base64("heard")})
                assert json.loads(events.readline())["result"]["events"]


def record_continuous_backup(directory: Path, lograft: Path) -> str:
    """Returns the URL of a filled store's backup. It has its own cluster, because the upload would slow other rows."""
    url = (directory / "bucket").as_uri()
    with Sandbox(directory / "recorded") as sandbox:
        cluster = Cluster(sandbox, lograft).use(lograft, "serve", f"--backup-url={url}")
        Store(cluster, lograft)
        revision = int(cluster.http("POST", "/v3/kv/put", {"key": to_base64("last")})["header"]["revision"])

        def is_uploaded() -> bool:
            listing = subprocess.run([lograft, "backups", url], capture_output=True, text=True, check=False).stdout
            return any(int(found) >= revision for found in re.findall(r"revision (\d+)", listing))

        wait_for("the upload", is_uploaded)
    return url


def rows(this: Store, etcd: Store, backup_url: str) -> Iterator[tuple[str, Action, Action]]:
    for name, place, ours, theirs in [
        ("Get a key", "near", "get bulk/000001", "get bulk/000001"),
        ("Set a key", "near", "set a b", "put a b"),
        ("Run a command under a lock", "near", "lock job -- true", "lock job -- true"),
        ("List 100,000 keys", "near", "ls bulk/", "get bulk/ --prefix"),
        ("Export them", "near", "export --prefix bulk/", "get bulk/ --prefix -w json"),
        ("List 1,000 leases; etcd shows only ids", "near", "lease list", "lease list"),
        ("Verify a node; etcd checks less", "near", "verify", "endpoint hashkv"),
        ("Run a command under a lock, from far", "far", "lock job -- true", "lock job -- true"),
        ("List the keys, from far", "far", "ls bulk/", "get bulk/ --prefix"),
        ("List the leases, from far", "far", "lease list", "lease list"),
    ]:
        yield name, partial(this.run, place, ours), partial(etcd.run, place, theirs)
    yield "100 writes over HTTP, each with its watch event", this.write_and_hear, etcd.write_and_hear
    yield "Save a backup", partial(this.save, "backup"), partial(etcd.save, "snapshot save")
    restore_etcd = partial(etcd.restore, etcd.program.with_name("etcdutl"), "snapshot", "restore", etcd.backup)
    yield "Restore it", partial(this.restore, this.program, "restore", this.backup), restore_etcd
    yield "Replay a continuous backup instead", partial(this.restore, this.program, "restore", backup_url), restore_etcd
    with this.cluster.hanging("n1"), etcd.cluster.hanging("n1"):
        ours, theirs = (",".join(store.cluster.endpoints) for store in (this, etcd))
        yield "Get a key while the first endpoint hangs", partial(this.run, ours, "get a"), partial(etcd.run, theirs, "get a")


def milliseconds(action: Action) -> float:
    started = time.monotonic()
    action()
    return (time.monotonic() - started) * 1000


def main(etcd: Path, lograft: Path) -> None:
    isolate()
    with tempfile.TemporaryDirectory() as work, Sandbox(Path(work, "this")) as ours, Sandbox(Path(work, "etcd")) as theirs:
        backup_url = record_continuous_backup(Path(work), lograft)
        this = Store(Cluster(ours, lograft).use(lograft, "etcd"), lograft)
        other = Store(Cluster(theirs, lograft).use(etcd), etcd.with_name("etcdctl"))
        print("| Task | Lograft, ms | etcd, ms | Ratio |\n|---|--:|--:|--:|")
        for name, *actions in rows(this, other, backup_url):
            rounds = [[milliseconds(action) for action in actions] for _ in range(ROUNDS)]
            first, second = map(statistics.median, zip(*rounds, strict=True))
            print(f"| {name} | {first:,.0f} | {second:,.0f} | {second / first:.2f} |", flush=True)


if __name__ == "__main__":
    main(*(Path(argument).absolute() for argument in sys.argv[1:]))

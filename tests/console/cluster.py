"""A real cluster, and ways to use and disturb it."""

import base64
import contextlib
import json
import os
import re
import signal
import subprocess
import urllib.error
import urllib.parse
import urllib.request

from waiting import TIMEOUT, until

NAMES = ["n1", "n2", "n3"]


def to_bytes(data):
    return data.encode() if isinstance(data, str) else data


def to_base64(data):
    return base64.b64encode(to_bytes(data)).decode()


class Cluster:
    """Three nodes under `lograft cluster`, which restarts a killed node. Keys and values are text or bytes."""

    def __init__(self, program, directory, base_port):
        self.program = program
        self.directory = directory
        self.ports = {name: base_port + 2 * at for at, name in enumerate(NAMES)}
        self.output = directory / "output"
        # The operator's token while auth is enabled.
        self.token = None

    def __enter__(self):
        command = [self.program, "cluster", "--base-client-port", str(self.ports["n1"])]
        with self.output.open("w") as out:
            self.process = subprocess.Popen(
                [*command, "--data-dir", self.directory / "data"], stdout=out, stderr=out, stdin=subprocess.DEVNULL
            )
        try:
            until("a ready cluster", lambda: "the cluster is ready" in self.output.read_text())
        except AssertionError as error:
            self.__exit__()
            raise AssertionError(self.output.read_text()) from error
        return self

    def __exit__(self, *_):
        self.process.terminate()
        self.process.wait(timeout=TIMEOUT)

    def command(self, *arguments, node="n1"):
        return [self.program, "--endpoints", f"127.0.0.1:{self.ports[node]}", *arguments]

    def run(self, *arguments, node="n1"):
        """Runs a subcommand, and returns its output."""
        environment = dict(os.environ, **({"LOGRAFT_TOKEN": self.token} if self.token else {}))
        command = self.command(*arguments, node=node)
        done = subprocess.run(command, capture_output=True, text=True, env=environment, timeout=2 * TIMEOUT)
        assert done.returncode == 0, f"{arguments}: {done.stderr}"
        return done.stdout

    def http(self, method, path, body=None, *, node="n1", token=None, **query):
        """Calls the HTTP API with a body of text, bytes or JSON, and returns the JSON response."""
        headers = {"accept": "application/json"}
        if token := token or self.token:
            headers["authorization"] = f"Bearer {token}"
        url = f"http://127.0.0.1:{self.ports[node]}{path}"
        if query := {name: value for name, value in query.items() if value is not None}:
            url += f"?{urllib.parse.urlencode(query)}"
        data = json.dumps(body).encode() if isinstance(body, dict) else to_bytes(body)
        try:
            with urllib.request.urlopen(
                urllib.request.Request(url, data, headers, method=method), timeout=TIMEOUT
            ) as response:
                return json.load(response)
        except urllib.error.HTTPError as error:
            error.add_note(error.read().decode())
            raise

    def set(self, key, value, **options):
        """Writes a key, and returns the revision. The options are those of `http`, such as `lease` or `token`."""
        return self.http("PUT", f"/v1/kv/{urllib.parse.quote(key, safe='')}", value, **options)["header"]["revision"]

    def set_many(self, values):
        """Writes a dictionary of keys, in few transactions."""
        operations = [{"set": {"key64": to_base64(key), "value64": to_base64(value)}} for key, value in values.items()]
        for at in range(0, len(operations), 100):
            self.http("POST", "/v1/txn", {"success": operations[at : at + 100]})

    def get(self, key):
        """Returns a key's value as bytes, or None."""
        kvs = self.http("GET", "/v1/kv", start=key, end=to_bytes(key) + b"\0").get("kvs")
        if not kvs:
            return None
        return base64.b64decode(kvs[0]["value64"]) if "value64" in kvs[0] else kvs[0].get("value", "").encode()

    def delete(self, key, **options):
        return self.http("DELETE", f"/v1/kv/{urllib.parse.quote(key, safe='')}", **options)["header"]["revision"]

    def grant(self, name, ttl_s=3600, **options):
        """Grants a lease, and returns its ID."""
        return self.http("POST", "/v1/leases", ttl_ms=ttl_s * 1000, name=name, **options)["id"]

    def join_lock(self, lock, client):
        """Holds or waits for a lock as `lograft lock` does, and returns the ID of the lease."""
        lease = self.grant(client)
        self.set(f"{lock}/{int(lease):x}", "", lease=lease)
        return lease

    def leader(self):
        return until("a leader", lambda: self.http("GET", "/v1/cluster").get("leader"))

    def follower(self):
        """Names a follower other than n1, which serves the console."""
        leader = self.leader()
        return next(name for name in reversed(NAMES) if name != leader)

    def pid(self, name):
        return int(re.findall(rf"\b{name}\b.*pid (\d+)", self.output.read_text())[-1])

    def kill(self, name):
        os.kill(self.pid(name), signal.SIGKILL)

    def wait_until_ready(self):
        def is_ready(name):
            with contextlib.suppress(OSError):
                return self.http("GET", "/health", node=name)

        until("every node to be ready", lambda: all(map(is_ready, NAMES)))

    @contextlib.contextmanager
    def hanging(self, *names):
        """Suspends nodes: they accept connections, but never answer."""
        pids = [self.pid(name) for name in names]
        for pid in pids:
            os.kill(pid, signal.SIGSTOP)
        try:
            yield
        finally:
            for pid in pids:
                os.kill(pid, signal.SIGCONT)
            self.wait_until_ready()

    def add_user(self, name, *role_flags):
        """Creates a user with a role of the same name, from the flags of `lograft role set`. Returns a token."""
        self.run("role", "set", name, *role_flags)
        self.run("user", "set", name, name)
        return self.run("token", "new", name).split()[-1]

    @contextlib.contextmanager
    def auth(self):
        """Enables auth, and yields the token of the operator `admin`, which this object then uses too."""
        self.token = self.add_user("admin", "--read", "", "--write", "", "--operator")
        self.run("auth", "enable")
        try:
            yield self.token
        finally:
            self.run("auth", "disable")
            self.token = None

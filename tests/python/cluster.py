"""A real cluster, and ways to use and disturb it."""

import base64
import contextlib
import json
import os
import shutil
import signal
import subprocess
import urllib.error
import urllib.parse
import urllib.request

from .sandbox import (
    STEP_LIMIT_S,
    Failure,
    request,
    wait_for,
)

NAMES = ["n1", "n2", "n3"]
LOOPBACK = dict.fromkeys(NAMES, "127.0.0.1")


def to_bytes(data):
    return data.encode() if isinstance(data, str) else data


def to_base64(data):
    return base64.b64encode(to_bytes(data)).decode()


class Cluster:
    """Members whose flags suit both Lograft and etcd. A method that takes `*names` defaults to all members."""

    def __init__(self, sandbox, lograft, hosts=LOOPBACK, client_scheme="http", peer_scheme="http"):
        self.sandbox = sandbox
        self.directory = sandbox.directory
        self.lograft = lograft
        self.hosts = hosts
        self.ports = {name: sandbox.port() for name in hosts}
        self.endpoints = [f"{host}:{self.ports[name]}" for name, host in hosts.items()]
        self.urls = {name: f"{client_scheme}://{endpoint}" for name, endpoint in zip(hosts, self.endpoints)}
        self.peer_urls = {name: f"{peer_scheme}://{host}:{sandbox.port()}" for name, host in hosts.items()}
        self.running = {}

        # A member's command consists of its launcher, the server, its addresses and its flags.
        self.launchers = {name: [] for name in hosts}
        self.server = [lograft, "serve"]
        self.flags = {name: [] for name in hosts}
        self.wal_dirs = {}

        # The operator's flags for `lograft`, and the operator's token while auth is enabled.
        self.client_flags = []
        self.token = None

    # Processes

    def use(self, *server):
        """Sets what members run from their next start on."""
        self.server = server
        return self

    def identity(self, name):
        """Returns the flags that a restore needs too."""
        members = ",".join(f"{other}={url}" for other, url in self.peer_urls.items())
        wal_dir = [f"--wal-dir={self.wal_dirs[name]}"] if name in self.wal_dirs else []
        return [
            f"--name={name}", f"--data-dir={self.directory / name}", f"--initial-cluster={members}",
            f"--initial-advertise-peer-urls={self.peer_urls[name]}", *wal_dir,
        ]

    def start(self, *names):
        for name in names or self.hosts:
            self.running[name] = self.sandbox.start(
                name, *self.launchers[name], *self.server, *self.identity(name), *self.flags[name],
                f"--listen-peer-urls={self.peer_urls[name]}", f"--listen-client-urls={self.urls[name]}",
                f"--advertise-client-urls={self.urls[name]}",
            )
        return self

    def wait_until_ready(self):
        wait_for("ready nodes", lambda: all(request(f"{self.urls[name]}/readyz").status == 200 for name in self.running))
        return self

    def stop(self, number, *names):
        """Sends a signal, and waits until the members have exited."""
        self.check_alive()
        processes = {name: self.running.pop(name) for name in names or self.hosts}
        for process in processes.values():
            process.send_signal(number)
        for name, process in processes.items():
            if process.wait(STEP_LIMIT_S) not in (0, -number):
                raise Failure(f"{name} exited with {process.returncode} after {number.name}")

    def kill(self, *names):
        self.stop(signal.SIGKILL, *names)

    def wipe(self, *names):
        """Deletes the files of members that have stopped."""
        for name in names or self.hosts:
            shutil.rmtree(self.directory / name)
            if name in self.wal_dirs:
                shutil.rmtree(self.wal_dirs[name], ignore_errors=True)

    def check_alive(self):
        for name, process in self.running.items():
            if process.poll() is not None:
                raise Failure(f"{name} exited with {process.returncode}; -9 means that it ran out of memory")

    @contextlib.contextmanager
    def hanging(self, *names):
        """Suspends nodes: they accept connections, but never answer."""
        pids = [self.running[name].pid for name in names or self.hosts]
        for pid in pids:
            os.kill(pid, signal.SIGSTOP)
        try:
            yield
        finally:
            for pid in pids:
                os.kill(pid, signal.SIGCONT)
            self.wait_until_ready()

    # The command line

    def command(self, *arguments, node=None):
        """Returns an operator's `lograft` command for one member, by default for all that run."""
        endpoints = ",".join(self.urls[name] for name in ([node] if node else self.running))
        return [self.lograft, *arguments, f"--endpoints={endpoints}", *self.client_flags]

    def run(self, *arguments, node=None):
        """Runs a subcommand that must succeed, and returns its exact output."""
        environment = dict(os.environ, **({"LOGRAFT_TOKEN": self.token} if self.token else {}))
        command = self.command(*arguments, node=node)
        return subprocess.check_output(command, stdin=subprocess.DEVNULL, text=True, env=environment, timeout=STEP_LIMIT_S)

    # Roles

    def is_leader(self, name):
        return json.loads(self.run("status", "-w", "json", node=name))[0]["status"]["role"] == "leader"

    def leader(self):
        return wait_for("a leader", lambda: next(filter(self.is_leader, self.running), None))

    def follower(self):
        """Names a follower other than n1, which serves `http` and the console."""
        return self.others(self.leader())[-1]

    def others(self, name):
        return [other for other in self.hosts if other != name]

    def make_leader(self, name):
        wait_for(f"{name} to lead", lambda: self.is_leader(name) or self.run("move-leader", name))

    # Data, through HTTP without TLS. Keys and values are text or bytes.

    def http(self, method, path, body=None, *, node="n1", token=None, **query):
        """Calls the HTTP API with a body of text, bytes or JSON, and returns the JSON response."""
        headers = {"accept": "application/json"}
        if token := token or self.token:
            headers["authorization"] = f"Bearer {token}"
        url = self.urls[node] + path
        if query := {name: value for name, value in query.items() if value is not None}:
            url += f"?{urllib.parse.urlencode(query)}"
        data = json.dumps(body).encode() if isinstance(body, dict) else to_bytes(body)
        try:
            with urllib.request.urlopen(
                urllib.request.Request(url, data, headers, method=method), timeout=STEP_LIMIT_S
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

    def join_lock(self, lock, client, value=""):
        """Holds or waits for a lock as `lograft lock` does, and returns the ID of the lease."""
        lease = self.grant(client)
        self.set(f"{lock}/{int(lease):x}", value, lease=lease)
        return lease

    # Auth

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

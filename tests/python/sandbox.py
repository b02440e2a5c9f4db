"""Commands, processes and ports, and waiting for them."""

import contextlib
import ctypes
import http.client
import json
import os
import signal
import socket
import ssl
import subprocess
import time
import urllib.error
import urllib.parse
import urllib.request
from pathlib import Path

REPO = Path(__file__).resolve().parents[2]
STEP_LIMIT_S = 120
CLONE_NEWNET = 0x40000000


class Failure(Exception):
    pass


def expect(what, actual, expected):
    if actual != expected:
        raise Failure(f"{what}: got {actual!r}, expected {expected!r}")
    print(f"ok: {what}", flush=True)


def wait_for(what, probe, limit_s=STEP_LIMIT_S, pause_s=0.2):
    """Returns the first true result of `probe`. A refused connection or a failed command means "not yet"."""
    deadline, last = time.monotonic() + limit_s, None
    while time.monotonic() < deadline:
        try:
            if last := probe():
                return last
        except (OSError, http.client.HTTPException, subprocess.SubprocessError) as error:
            last = error
        time.sleep(pause_s)
    raise Failure(f"timed out waiting for {what}: {last}")


def run(*command, stdin=""):
    """Returns the output of a command that must succeed."""
    return subprocess.run(
        command, input=stdin, stdout=subprocess.PIPE, text=True, check=True, timeout=STEP_LIMIT_S
    ).stdout.strip()


def unverified_tls():
    """kube-apiserver signs its own certificate."""
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    tls.check_hostname, tls.verify_mode = False, ssl.CERT_NONE
    return tls


def request(url, method="GET", body=None, headers=None):
    """Returns the response, whatever its status."""
    tls = unverified_tls()
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=tls))
    data = None if body is None else json.dumps(body).encode()
    headers = {"Content-Type": "application/json", **(headers or {})}
    try:
        return opener.open(urllib.request.Request(url, data, headers, method=method), timeout=STEP_LIMIT_S)
    except urllib.error.HTTPError as response:
        return response


class Sandbox(contextlib.ExitStack):
    """Owns a directory, ports and processes. Leaving it stops the processes, the newest first."""

    def __init__(self, directory):
        super().__init__()
        self.directory = directory
        directory.mkdir(exist_ok=True)
        directory.chmod(0o755)

    def port(self):
        # The socket stays bound, so that no outgoing connection takes the port. Servers set SO_REUSEADDR too.
        reservation = self.enter_context(socket.socket())
        reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reservation.bind(("127.0.0.1", 0))
        return reservation.getsockname()[1]

    def start(self, name, *command, **options):
        with open(self.directory / f"{name}.log", "a") as log:
            process = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, cwd=self.directory, **options
            )
        self.callback(stop, process)
        return process

    def output(self, name):
        return (self.directory / f"{name}.log").read_text()


def stop(process):
    process.terminate()
    try:
        process.wait(15)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()


@contextlib.contextmanager
def private_network():
    """Runs this thread in a new network namespace, with a loopback device and the bridge `host` at 10.9.1.1."""
    libc = ctypes.CDLL(None)
    with open("/proc/thread-self/ns/net") as original:
        expect("a network namespace is created, which needs root", libc.unshare(CLONE_NEWNET), 0)
        try:
            links = "link set lo up\nlink add host up type bridge\naddress add 10.9.1.1/24 dev host\n"
            run("ip", "-batch", "-", stdin=links)
            yield
        finally:
            expect("the network namespace is left", libc.setns(original.fileno(), CLONE_NEWNET), 0)


def isolate():
    """Keeps the programs away from real clusters and proxies, and makes a signal stop them."""
    for name in list(os.environ):
        is_proxy = name.lower().endswith("_proxy")
        if is_proxy or name.startswith(("LOGRAFT_", "ETCD_", "ETCDCTL_", "PATRONI", "PG", "DCS_URL")):
            del os.environ[name]
    for number in (signal.SIGHUP, signal.SIGINT, signal.SIGTERM):
        signal.signal(number, signal.default_int_handler)

"""A small system: a store of three nodes, services that register, and a gateway that never retries.

The services are the guide's FastAPI example, whose keys are new at each start, and a plain HTTP server under
`lograft register`, which reuses its key. The output of each process is in the test's temporary directory.
"""

import contextlib
import http.client
import itertools
import json
import os
import re
import select
import shutil
import signal
import socket
import subprocess
import sys
import threading
import time
from collections import Counter, namedtuple

import pytest
from support import LONG_TTL, TIMEOUT, cli, eventually, in_thread
from test_uvicorn import example

import lograft

PREFIX = "services/api/"
NODES = ["n1", "n2", "n3"]
# The default, which the guide's service uses.
TTL = 10
# How much later than its TTL a key may vanish from a mirror on a busy machine.
SLACK = 3

Failure = namedtuple("Failure", "time address error")
Service = namedtuple("Service", "process address")


def call(address, path):
    with contextlib.closing(http.client.HTTPConnection(address, timeout=TIMEOUT)) as connection:
        connection.request("GET", path)
        response = connection.getresponse()
        body = response.read()
    if response.status != 200:
        raise http.client.HTTPException(f"status {response.status}")
    return body


def responds(address, path):
    try:
        call(address, path)
    except (OSError, http.client.HTTPException):
        return False
    return True


def host_and_port(address):
    host, port = address.split(":")
    return host, int(port)


def crash(process):
    """Kills a process and its descendants, which share its session."""
    if process.returncode is not None:
        return
    for pid in map(int, subprocess.check_output(["ps", "-A", "-o", "pid="]).split()):
        with contextlib.suppress(ProcessLookupError):
            if os.getsid(pid) == process.pid:
                os.kill(pid, signal.SIGKILL)
    process.wait()


def stop(process):
    process.terminate()
    assert process.wait(TIMEOUT) in (0, -signal.SIGTERM, 128 + signal.SIGTERM)


class System(contextlib.ExitStack):
    """Starts the store and the services. Leaving it kills them."""

    def __init__(self, directory):
        super().__init__()
        self.directory = directory
        self.program = shutil.which(os.environ.get("LOGRAFT") or "lograft")
        self.endpoints = [self.new_address() for _ in NODES]
        self.peers = {name: f"http://{self.new_address()}" for name in NODES}
        self.nodes = {}
        (directory / "service.py").write_text(example())
        for page in ["health", "settings"]:
            (directory / page).write_text("ok")

    def new_address(self):
        # The socket stays bound, so that no outgoing connection takes the port. Servers set SO_REUSEADDR too.
        reservation = self.enter_context(socket.socket())
        reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reservation.bind(("127.0.0.1", 0))
        return f"127.0.0.1:{reservation.getsockname()[1]}"

    def spawn(self, name, command, **variables):
        with open(self.directory / f"{name}.log", "a") as log:
            process = subprocess.Popen(
                command,
                cwd=self.directory,
                env=os.environ | variables,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        self.callback(crash, process)
        return process

    def identity(self, name):
        members = ",".join(f"{member}={url}" for member, url in self.peers.items())
        return [f"--name={name}", f"--data-dir={self.directory / name}", f"--initial-cluster={members}"]

    def start_nodes(self, names=NODES):
        for name in names:
            endpoint = self.endpoints[NODES.index(name)]
            urls = [f"--listen-client-urls=http://{endpoint}", f"--listen-peer-urls={self.peers[name]}"]
            self.nodes[name] = self.spawn(name, [self.program, "serve", *self.identity(name), *urls])
        eventually(lambda: all(responds(endpoint, "/readyz") for endpoint in self.endpoints))

    def crash_nodes(self):
        for node in self.nodes.values():
            crash(node)

    def start_fastapi(self, name="api", workers=1, endpoints=None):
        address = self.new_address()
        port = address.split(":")[1]
        command = [sys.executable, "-m", "uvicorn", "service:app", f"--port={port}", f"--workers={workers}"]
        endpoints = ",".join(endpoints or self.endpoints)
        variables = {"ADDRESS": address, "INSTANCE": name, "LOGRAFT_ENDPOINTS": endpoints}
        process = self.spawn(f"fastapi-{port}", command, **variables)
        return Service(process, address)

    def start_plain(self, name, ttl=TTL, endpoints=None):
        address = self.new_address()
        port = address.split(":")[1]
        register = ["register", PREFIX + name, address, f"--ttl={ttl}s", f"--check=http://{address}/health"]
        # Like a real service, it takes a while to listen.
        server = ["sh", "-c", f'sleep 0.5; exec "$0" -m http.server --bind 127.0.0.1 {port}', sys.executable]
        command = [self.program, *register, "--", *server]
        endpoints = ",".join(endpoints or self.endpoints)
        return Service(self.spawn(f"{name}-{port}", command, LOGRAFT_ENDPOINTS=endpoints), address)

    def start_gateway(self, endpoints=None):
        return self.enter_context(Gateway(endpoints or self.endpoints, self.directory / "api.mirror"))


class Gateway:
    """Sends one request after another, each to the next instance in its mirror."""

    def __init__(self, endpoints, file):
        self.file = file
        self.client = lograft.Client(endpoints)
        self.mirror = self.client.mirror(PREFIX, file=file)
        self.served = Counter()
        self.failures = []
        # Each set of addresses from which a request was routed.
        self.lists = set()
        self._closed = threading.Event()
        self._sending = None

    def addresses(self):
        return [entry.text for entry in self.mirror.current.values()]

    def wait_for(self, *services):
        """Waits until each of these services is listed, and only once."""
        eventually(lambda: all(self.addresses().count(each.address) == 1 for each in services))

    def start_load(self):
        self._sending = in_thread(self._send)

    def wait_until_served_by(self, *services):
        before = self.served.copy()
        eventually(lambda: all(self.served[each.address] > before[each.address] for each in services))

    def _send(self):
        for turn in itertools.count():
            if self._closed.wait(0.005):
                return
            addresses = self.addresses()
            routed_at = time.monotonic()
            self.lists.add(frozenset(addresses))
            if not addresses:
                self.failures.append(Failure(routed_at, None, "the list is empty"))
                continue

            address = addresses[turn % len(addresses)]
            try:
                call(address, "/settings")
                self.served[address] += 1
            except (OSError, http.client.HTTPException) as error:
                self.failures.append(Failure(routed_at, address, repr(error)))

    def close(self):
        self._closed.set()
        if self._sending:
            self._sending.result(TIMEOUT)
        self.client.close()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.close()


class Route:
    """A way to the store's endpoints, which a test can cut."""

    def __init__(self, system):
        self.is_cut = False
        self.endpoints = []
        for target in system.endpoints:
            listener = system.enter_context(socket.create_server(("127.0.0.1", 0)))
            system.callback(listener.shutdown, socket.SHUT_RDWR)
            self.endpoints.append(f"127.0.0.1:{listener.getsockname()[1]}")
            in_thread(self._accept, listener, target)

    def _accept(self, listener, target):
        while True:
            in_thread(self._relay, listener.accept()[0], target)

    def _relay(self, client, target):
        with client, socket.create_connection(host_and_port(target)) as node:
            opposite = {client: node, node: client}
            while not self.is_cut:
                for source in select.select(opposite, [], [], 0.05)[0]:
                    if not (data := source.recv(65536)):
                        return
                    opposite[source].sendall(data)


@pytest.fixture
def system(tmp_path):
    with System(tmp_path) as system:
        system.start_nodes()
        yield system


@pytest.fixture
def client(system):
    with lograft.Client(system.endpoints, timeout=TIMEOUT) as client:
        yield client


def stored_addresses(client):
    return {entry.text for entry in client.list(PREFIX)}


def reconnect_the_gateway_first(gateway, gateway_route, services_route):
    """The worst order after an outage: the gateway reads the store before any instance has returned."""
    gateway_route.is_cut = False
    eventually(lambda: not (stale := gateway.mirror.stale) or "may return" in str(stale.error))
    services_route.is_cut = False


def test_deployments_beside_rolling_restarts_of_the_store_lose_no_request(system, client):
    kinds = [
        lambda: system.start_fastapi("single"),
        lambda: system.start_fastapi("double", workers=2),
        lambda: system.start_plain("a"),
        lambda: system.start_plain("b"),
        lambda: system.start_plain("c"),
    ]
    rounds = 4
    gateway = system.start_gateway()
    services = [start() for start in kinds]
    gateway.wait_for(*services)
    gateway.start_load()

    def deploy(old, start):
        for _ in range(rounds):
            gateway.wait_until_served_by(old)
            new = start()
            gateway.wait_for(new)
            stop(old.process)
            old = new
        return old

    deployments = [in_thread(deploy, old, start) for old, start in zip(services, kinds, strict=True)]
    restarts = 0
    while restarts < len(NODES) or not all(each.done() for each in deployments):
        name = NODES[restarts % len(NODES)]
        stop(system.nodes[name])
        system.start_nodes([name])
        restarts += 1
        time.sleep(1)

    services = [each.result() for each in deployments]
    gateway.wait_until_served_by(*services)
    gateway.close()
    print(f"{gateway.served.total()} requests, and {restarts} restarts of nodes")
    assert gateway.failures == []
    assert len(gateway.served) == len(kinds) + 20
    assert stored_addresses(client) == {each.address for each in services}
    # A deletion would have reset the version of a reused key.
    assert all(client.get(PREFIX + name).version > rounds for name in "abc")


def test_the_service_keeps_its_settings_through_a_wrong_value_and_a_restart(system, client):
    def limit(service):
        return json.loads(call(service.address, "/settings"))["settings"]["limit"]

    def rejections(service):
        log = system.directory / f"fastapi-{host_and_port(service.address)[1]}.log"
        return [line for line in log.read_text().splitlines() if "limit: int_parsing" in line]

    # This is not the default of the service.
    client.set("app/limit", "20")
    gateway = system.start_gateway()
    old = system.start_fastapi(workers=2)
    gateway.wait_for(old)
    gateway.start_load()
    gateway.wait_until_served_by(old)

    mistake = client.set("app/limit", "ten")
    eventually(lambda: len(rejections(old)) == 2)
    assert all(f"revision {mistake}" in line and not re.search(r"\bten\b", line) for line in rejections(old))
    assert {limit(old) for _ in range(20)} == {20}

    new = system.start_fastapi(workers=2)
    gateway.wait_for(new)
    stop(old.process)
    gateway.wait_until_served_by(new)
    assert {limit(new) for _ in range(20)} == {20}

    client.set("app/limit", "30")
    eventually(lambda: {limit(new) for _ in range(20)} == {30})
    gateway.wait_until_served_by(new)
    gateway.close()
    assert gateway.failures == []


def test_a_crashed_instance_costs_requests_until_it_is_back_or_its_ttl_ends(system):
    gateway = system.start_gateway()
    # The key of the returning instance outlasts the test, unless its successor takes it over.
    returning = system.start_plain("returning", ttl=LONG_TTL)
    lost = system.start_fastapi()
    survivor = system.start_plain("survivor")
    gateway.wait_for(returning, lost, survivor)
    gateway.start_load()

    crash(returning.process)
    crash(lost.process)
    crashed_at = time.monotonic()
    eventually(lambda: {each.address for each in gateway.failures} >= {returning.address, lost.address})
    successor = system.start_plain("returning", ttl=LONG_TTL)
    eventually(lambda: responds(successor.address, "/health"))
    back_at = time.monotonic()

    eventually(lambda: set(gateway.addresses()) == {successor.address, survivor.address})
    gateway.wait_until_served_by(successor, survivor)
    gateway.close()
    last_failure = {each.address: each.time for each in gateway.failures}
    assert last_failure.keys() == {returning.address, lost.address}
    # The next check runs within a second.
    assert last_failure[returning.address] < back_at + 1 + SLACK
    assert last_failure[lost.address] < crashed_at + TTL + SLACK


def test_the_instances_stay_listed_when_an_older_backup_is_restored(system, client):
    gateway_route, services_route = Route(system), Route(system)
    gateway = system.start_gateway(gateway_route.endpoints)
    backup = system.directory / "backup.db"

    def start_services():
        endpoints = services_route.endpoints
        fastapi = system.start_fastapi(workers=2, endpoints=endpoints)
        services = [fastapi, system.start_plain("a", endpoints=endpoints)]
        gateway.wait_for(*services)
        return services

    old = start_services()
    cli("backup", backup, f"--endpoints={system.endpoints[0]}")
    new = start_services()
    for stopping in [in_thread(stop, each.process) for each in old]:
        stopping.result()
    dead, alive = {each.address for each in old}, {each.address for each in new}
    eventually(lambda: set(gateway.addresses()) == alive)
    gateway.start_load()

    gateway_route.is_cut = services_route.is_cut = True
    system.crash_nodes()
    for name in NODES:
        shutil.rmtree(system.directory / name)
        cli("restore", backup, *system.identity(name))
    system.start_nodes()
    assert stored_addresses(client) == dead
    eventually(lambda: gateway.mirror.stale)
    reconnect_the_gateway_first(gateway, gateway_route, services_route)

    eventually(lambda: stored_addresses(client) == alive)
    eventually(lambda: not gateway.mirror.stale and set(gateway.addresses()) == alive)
    gateway.wait_until_served_by(*new)
    gateway.close()
    assert all(alive <= each for each in gateway.lists), gateway.lists
    assert gateway.failures == []

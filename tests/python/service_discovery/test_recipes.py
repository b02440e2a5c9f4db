"""The recipes of docs/guide/service-discovery.md, in the real programs."""

import contextlib
import http.client
import json
import os
import pwd
import re
import signal
import socket
import struct
import subprocess
import sys
import textwrap
import threading
import time
from collections import Counter, namedtuple
from concurrent.futures import ThreadPoolExecutor

import pytest

from ..cluster import NAMES
from ..sandbox import REPO, STEP_LIMIT_S, expect, request, stop, wait_for

GUIDE = REPO / "docs/guide/service-discovery.md"
DEPLOYMENTS = 4
DNS_A, DNS_SRV = 1, 33
TRAEFIK_FLAGS = "--entrypoints.web.address=127.0.0.1:{port} --global.checkNewVersion=false"

# The guide's `./api`. It takes a while to listen, and answers every request with its port.
API = """
import http.server, os, time

class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.end_headers()
        self.wfile.write(f"port {os.environ['PORT']}\\n".encode())

time.sleep(1)
http.server.ThreadingHTTPServer(("127.0.0.1", int(os.environ["PORT"])), Handler).serve_forever()
"""

# Values that are not addresses, or that would be syntax in a configuration or in a shell.
WRONG_VALUES = [
    "", "*", "http://127.0.0.1:1", "127.0.0.1:1/path", "127.0.0.1:port", "127.0.0.1:1\n", "127.0.0.1:1 backup",
    "127.0.0.1:1; } server { listen 1", "$(touch evaluated):80", "{{ .Template }}:80", '"a":80', "a\\c:80", "a%zz:80",
]
# These look like addresses, so Traefik would send requests to them.
UNUSABLE_ADDRESSES = ["127.0.0.1:0", "127.0.0.1:65536", "127.0.0.256:80", "[1234]:80", "[:::]:80", "a..b:80", "-h:80"]

Instance = namedtuple("Instance", "process port")


def section(heading):
    [text] = re.findall(rf"^#+ {heading}\n(.*?)(?=^#+ |\Z)", GUIDE.read_text(), re.MULTILINE | re.DOTALL)
    return text


def blocks(heading):
    """Returns the fenced and the indented blocks of a section."""
    found = re.findall(r"^```\w+\n((?s:.*?))^```$|(?<=\n\n)((?:    .*\n)+)", section(heading), re.MULTILINE)
    return [fenced or textwrap.dedent(indented) for fenced, indented in found]


def setting(heading, name):
    """Returns a setting that a section quotes in its text."""
    [text] = re.findall(rf"`({name}[^`]*)`", section(heading))
    return text


class Machine:
    """Runs the guide's commands in the sandbox, with its addresses and paths."""

    def __init__(self, cluster, tools):
        self.cluster, self.sandbox, self.directory = cluster, cluster.sandbox, cluster.directory
        self.tools = tools
        (self.directory / "bin").mkdir()
        (self.directory / "bin/lograft").symlink_to(cluster.lograft)
        path = f"{self.directory}/bin:{tools}/discovery/bin:{os.environ['PATH']}"
        self.environment = dict(os.environ, PATH=path, LOGRAFT_ENDPOINTS=",".join(cluster.endpoints))
        self.write("api", f"#!{sys.executable}{API}")

    def localize(self, text):
        for number, endpoint in enumerate(self.cluster.endpoints, 1):
            text = text.replace(f"10.0.0.{number}:2379", endpoint)
        return re.sub(r"/etc/(nginx/conf\.d|prometheus|traefik|coredns)", str(self.directory), text)

    def write(self, name, text):
        (self.directory / name).write_text(self.localize(text))
        (self.directory / name).chmod(0o755)

    def start(self, name, commands, **variables):
        """Runs shell commands. The last replaces the shell, so that it gets the signals."""
        *first, last = self.localize(commands).replace("\\\n", "").splitlines()
        script = "\n".join([*first, f"exec {last}"])
        return self.sandbox.start(name, "sh", "-ec", script, env=self.environment | variables)

    def store(self, values):
        for value in values:
            key = f"services/api/wrong-{value.encode().hex()}"
            subprocess.check_output([self.cluster.lograft, "set", "--", key, value], env=self.environment)

    def start_instance(self, name, command=None):
        port = self.sandbox.port()
        command = command or blocks("Deploy without a failed request")[0]
        command = command.replace("host-1", name).replace("8080", str(port)).replace("10.0.0.7", "127.0.0.1")
        return Instance(self.start(f"{name}-{port}", command, PORT=str(port)), port)


@pytest.fixture
def machine(cluster, tools):
    return Machine(cluster, tools)


def connect(proxy_port):
    return contextlib.closing(http.client.HTTPConnection("127.0.0.1", proxy_port, timeout=STEP_LIMIT_S))


def call_on(connection):
    """Returns the port of the instance that has answered, or else the proxy's status as text."""
    connection.request("GET", "/", headers={"Host": "api.example.com"})
    response = connection.getresponse()
    body = response.read()
    return int(body.split()[1]) if response.status == 200 else f"status {response.status}"


def call(proxy_port):
    with connect(proxy_port) as connection:
        return call_on(connection)


@contextlib.contextmanager
def load(proxy_port):
    """Sends requests with keep-alive and without retries, and counts the results of `call_on`."""
    results, done = Counter(), threading.Event()

    def send():
        with connect(proxy_port) as connection:
            while not done.wait(0.005):
                results[call_on(connection)] += 1

    with ThreadPoolExecutor() as executor:
        sending = executor.submit(send)
        try:
            yield results
        finally:
            done.set()
            sending.result()


def deploy_under_load(machine, proxy_port, register=None):
    """Replaces an instance, with its old key or a new one, after each restart of a node. Returns the last one."""

    def start(name):
        instance = machine.start_instance(name, register)
        wait_for(f"a response from {name}", lambda: call(proxy_port) == instance.port, pause_s=0.03)
        return instance

    old = start("host-1")
    # After a reload, nginx's old worker briefly goes on serving its list, which was empty.
    time.sleep(1)
    with load(proxy_port) as results:
        for number in range(DEPLOYMENTS):
            node = NAMES[number % len(NAMES)]
            machine.cluster.stop(signal.SIGTERM, node)
            machine.cluster.start(node).wait_until_ready()
            new = start(f"host-{1 + (number + 1) // 2}")
            stop(old.process)
            old = new
            # A proxy that still had the stopped instance would now call it.
            time.sleep(0.5)
    print(f"{results.total()} requests", flush=True)
    expect("failed requests", {result: count for result, count in results.items() if isinstance(result, str)}, {})
    expect("instances that have answered", len(results), 1 + DEPLOYMENTS)
    return old


@pytest.mark.tools("discovery", "proxies")
def test_nginx(machine):
    script, watch = blocks("nginx")
    port, directory = machine.sandbox.port(), machine.directory
    kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    temporary = " ".join(f"{kind}_temp_path temporary;" for kind in kinds)
    # By default, nginx would hide a failure by trying the next instance.
    machine.write("nginx.conf", f"""
        daemon off; pid nginx.pid; user {pwd.getpwuid(os.getuid()).pw_name}; events {{}}
        http {{
            access_log off; {temporary} proxy_next_upstream off; include api.conf;
            {setting("nginx", "keepalive_timeout")}
            server {{ listen 127.0.0.1:{port}; location / {{ {setting("nginx", "proxy_pass")} }} }}
        }}
    """)
    nginx = machine.tools / "proxies/usr/sbin/nginx"
    machine.write("bin/nginx", f'#!/bin/sh\nexec {nginx} -e stderr -p {directory} -c nginx.conf "$@"\n')
    machine.write("upstreams.sh", script)
    machine.store(WRONG_VALUES + UNUSABLE_ADDRESSES)
    machine.start("watch", watch)
    wait_for("the first upstream block", lambda: (directory / "api.conf").read_text())
    machine.start("nginx", "nginx")
    wait_for("502 before the first instance", lambda: call(port) == "status 502")

    last = deploy_under_load(machine, port)
    last.process.terminate()
    wait_for("502 after the last instance", lambda: call(port) == "status 502")
    expect("the last instance has left the configuration", str(last.port) in (directory / "api.conf").read_text(), False)

    machine.store(["localhost:1"])
    wait_for("a host name in the configuration", lambda: "server localhost:1;" in (directory / "api.conf").read_text())


@pytest.mark.tools("discovery")
def test_traefik(machine):
    script, watch, traefik = blocks("Traefik")
    port = machine.sandbox.port()
    machine.write("servers.sh", script)
    machine.store(WRONG_VALUES)
    machine.start("watch", watch)
    wait_for("the first file", (machine.directory / "api.yml").exists)
    machine.start("traefik", f"{traefik.strip()} {TRAEFIK_FLAGS.format(port=port)}")

    stop(deploy_under_load(machine, port).process)
    # A closed port would cause a 502.
    wait_for("503 after the last instance", lambda: call(port) == "status 503")


@pytest.mark.tools("discovery")
def test_traefik_through_the_etcd_api(machine):
    port = machine.sandbox.port()
    machine.start("traefik", f"""
        lograft set traefik/http/routers/api/rule 'Host(`api.example.com`)'
        lograft set traefik/http/routers/api/service api
        traefik --providers.etcd.endpoints={",".join(machine.cluster.endpoints)} \
            --providers.providersThrottleDuration=200ms {TRAEFIK_FLAGS.format(port=port)}""")
    key = "traefik/http/services/api/loadbalancer/servers/host-1/url"
    register = f"lograft register {key} http://10.0.0.7:8080 --check http://10.0.0.7:8080/health -- ./api"

    last = deploy_under_load(machine, port, register)
    stop(last.process)
    # A closed port would cause a 502.
    wait_for("404 after the last instance", lambda: call(port) == "status 404")


@pytest.mark.tools("discovery", "prometheus")
def test_prometheus(machine):
    script, watch = blocks("Prometheus")
    address = f"127.0.0.1:{machine.sandbox.port()}"
    machine.write("targets.sh", script)
    machine.store(WRONG_VALUES)
    machine.start("watch", watch)
    job = f"job_name: api, scrape_interval: 1s, {setting('Prometheus', 'file_sd_configs')}"
    machine.write("prometheus.yml", f"scrape_configs: [{{{job}}}]")
    machine.sandbox.start(
        "prometheus", machine.tools / "prometheus/usr/bin/prometheus", "--config.file=prometheus.yml",
        "--storage.tsdb.path=series", f"--web.listen-address={address}",
    )

    def targets():
        response = request(f"http://{address}/api/v1/targets")
        if response.status != 200:
            return None
        found = {each["labels"]["instance"]: each["health"] for each in json.load(response)["data"]["activeTargets"]}
        # Some wrong values are harmless, and become targets that are down.
        return {name: health for name, health in found.items() if re.fullmatch(r"127\.0\.0\.1:\d+", name)}

    instances = [machine.start_instance("host-1"), machine.start_instance("host-2")]
    while instances:
        expected = {f"127.0.0.1:{each.port}": "up" for each in instances}
        wait_for(f"the targets {expected}", lambda: targets() == expected)
        stop(instances.pop().process)
    wait_for("no target", lambda: targets() == {})


def resolve(port, name, kind):
    """Returns the TTL and the data of each answer to a DNS query."""
    labels = b"".join(bytes([len(label)]) + label.encode() for label in name.split("."))
    query = struct.pack("!6H", 1, 0, 1, 0, 0, 0) + labels + struct.pack("!BHH", 0, kind, 1)
    with socket.create_connection(("127.0.0.1", port), STEP_LIMIT_S) as connection, connection.makefile("rb") as reader:
        connection.sendall(struct.pack("!H", len(query)) + query)
        reply = reader.read(int.from_bytes(reader.read(2), "big"))

    answers, at = [], len(query)
    for _ in range(int.from_bytes(reply[6:8], "big")):
        # A name ends with an empty label, or with a pointer of two bytes.
        while 0 < reply[at] < 0xC0:
            at += 1 + reply[at]
        at += 2 if reply[at] else 1
        _, _, ttl_s, size = struct.unpack_from("!HHIH", reply, at)
        at += 10 + size
        answers.append((ttl_s, reply[at - size : at]))
    return answers


@pytest.mark.tools("discovery")
def test_coredns(machine):
    corefile, script, watch = blocks("CoreDNS")
    machine.write("zone.sh", script)
    machine.store(WRONG_VALUES + UNUSABLE_ADDRESSES)
    machine.start("watch", watch)
    wait_for("the first zone", (machine.directory / "internal.zone").exists)
    follow_in_coredns(machine, corefile)


@pytest.mark.tools("discovery")
def test_coredns_through_the_etcd_api(machine):
    endpoints = " ".join(f"http://{endpoint}" for endpoint in machine.cluster.endpoints)
    corefile = f"internal {{\n etcd {{\n endpoint {endpoints}\n }}\n}}\n"
    register = """lograft register /skydns/internal/api/host-1 '{"host":"10.0.0.7","port":8080,"ttl":1}' """
    follow_in_coredns(machine, corefile, register + "--check http://10.0.0.7:8080/health -- ./api")


def follow_in_coredns(machine, corefile, register=None):
    port = machine.sandbox.port()
    machine.write("Corefile", corefile.replace("{", "{\n    bind 127.0.0.1", 1))
    machine.start("coredns", f"coredns -dns.port {port}")

    def ports():
        return {int.from_bytes(data[4:6], "big") for _, data in resolve(port, "api.internal", DNS_SRV)}

    instances = [machine.start_instance("host-1", register), machine.start_instance("host-2", register)]
    while instances:
        expected = {each.port for each in instances}
        wait_for(f"SRV records with the ports {expected}", lambda: ports() == expected)
        expect("the A record", resolve(port, "api.internal", DNS_A), [(1, socket.inet_aton("127.0.0.1"))])
        stop(instances.pop().process)
    wait_for("no record after the last instance", lambda: ports() == set())

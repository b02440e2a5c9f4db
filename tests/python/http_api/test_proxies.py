"""The configurations of docs/guide/proxy.md, in real proxies."""

import gzip
import http.client
import json
import os
import pwd
import re
import ssl
import subprocess
import urllib.error
import urllib.parse
import urllib.request
from collections import namedtuple
from pathlib import Path

import pytest

from ..cluster import NAMES, Cluster
from ..sandbox import REPO, STEP_LIMIT_S, Failure, expect, run, wait_for

pytestmark = pytest.mark.tools("proxies")

GUIDE = REPO / "docs/guide/proxy.md"
MAX_VALUE_BYTES = 3 << 19
MAX_KEY_BYTES = 4096

Reply = namedtuple("Reply", "status headers body")


class Endpoint:
    """An HTTP client that sends paths exactly as they are given."""

    def __init__(self, port, ca=None):
        self.port, self.ca = port, ca
        self.url = f"{'https' if ca else 'http'}://127.0.0.1:{port}"

    def open(self, method, path, body=None, headers=None):
        if self.ca:
            tls = ssl.create_default_context(cafile=self.ca)
            connection = http.client.HTTPSConnection("127.0.0.1", self.port, timeout=STEP_LIMIT_S, context=tls)
        else:
            connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=STEP_LIMIT_S)
        connection.request(method, path, body, headers or {})
        return connection.getresponse()

    def send(self, method, path, body=None, headers=None):
        with self.open(method, path, body, headers) as response:
            return Reply(response.status, response.headers, response.read())

    def wait(self):
        wait_for(f"{self.url} to be ready", lambda: self.send("GET", "/readyz").status == 200)
        return self


def start_cluster(sandbox, lograft, tls):
    """Also creates certificates for the nodes and for a proxy. With `tls`, the client ports use TLS."""
    certs = sandbox.directory / "certs"
    run(lograft, "cert", "all", *NAMES, "--host", "nodes.internal,127.0.0.1", "--dir", certs)
    run(lograft, "cert", "node", "kv", "--host", "kv.example.com,127.0.0.1", "--dir", certs)
    run(lograft, "cert", "ca", "--dir", certs / "other")
    (certs / "kv.pem").write_text((certs / "kv.crt").read_text() + (certs / "kv.key").read_text())

    cluster = Cluster(sandbox, lograft, client_scheme="https" if tls else "http")
    if tls:
        for name in NAMES:
            cluster.flags[name] += [f"--cert-file={certs}/{name}.crt", f"--key-file={certs}/{name}.key"]
    return cluster.start().wait_until_ready()


def ca_of(cluster):
    return cluster.directory / "certs/ca.crt"


def command(cluster, proxy, *arguments):
    """A command line with `proxy` as the only endpoint."""
    return [cluster.lograft, *arguments, f"--endpoints={proxy.url}", f"--cacert={proxy.ca}"]


def localize(cluster, configuration, port, ca):
    """Replaces the addresses and paths of a configuration from the guide."""
    for number, node_port in enumerate(cluster.ports.values(), 1):
        configuration = replace(configuration, f"10.0.0.{number}:2379", f"127.0.0.1:{node_port}")
    configuration = re.sub(r":?\b443\b", f"127.0.0.1:{port}", configuration)
    configuration = re.sub(r"/etc/\w+/ca\.crt", str(ca), configuration)
    return re.sub(r"/etc/\w+/", f"{cluster.directory}/certs/", configuration)


def replace(text, old, new):
    if old not in text:
        raise Failure(f"{old!r} is no longer in the guide's configuration")
    return text.replace(old, new)


def guide_blocks(language):
    return re.findall(rf"^```{language}\n(.*?)^```$", GUIDE.read_text(), re.MULTILINE | re.DOTALL)


def start_proxy(sandbox, tools, program, configuration, *flags):
    name = f"{program}-{len(list(sandbox.directory.glob('*.conf')))}"
    path = sandbox.directory / f"{name}.conf"
    path.write_text(configuration)
    root = tools / "proxies/usr"
    libraries = ":".join(map(str, [root / "lib", *root.glob("lib/*-linux-*")]))
    sandbox.start(name, root / "sbin" / program, *flags, path, env={**os.environ, "LD_LIBRARY_PATH": libraries})


def start_nginx(sandbox, tools, port, http_block):
    """Starts nginx with compression enabled, as in Debian's configuration."""
    kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    temporary = " ".join(f"{kind}_temp_path temporary-{port};" for kind in kinds)
    configuration = f"""
        daemon off; pid {port}.pid; user {pwd.getpwuid(os.getuid()).pw_name}; events {{}}
        http {{ access_log off; gzip on; gzip_types *; {temporary}\n{http_block}}}
    """
    start_proxy(sandbox, tools, "nginx", configuration, "-e", "stderr", "-p", sandbox.directory, "-c")


def nginx(cluster, tools, nodes_ca):
    port = cluster.sandbox.port()
    configuration, verification = guide_blocks("nginx")
    if nodes_ca:
        configuration = replace(configuration, "proxy_pass http://", "proxy_pass https://")
        configuration = replace(configuration, "grpc_pass grpc://", "grpc_pass grpcs://")
        configuration = replace(configuration, "    location / {", f"{verification}    location / {{")
    start_nginx(cluster.sandbox, tools, port, localize(cluster, configuration, port, nodes_ca))
    return Endpoint(port, ca_of(cluster))


def haproxy(cluster, tools, nodes_ca):
    port = cluster.sandbox.port()
    configuration, verification = guide_blocks("haproxy")
    if nodes_ca:
        configuration = replace(configuration, "    server n1", f"{verification}    server n1")
    start_proxy(cluster.sandbox, tools, "haproxy", localize(cluster, configuration, port, nodes_ca), "-db", "-f")
    return Endpoint(port, ca_of(cluster))


def check_keys(proxy):
    created = proxy.send("PUT", "/v1/kv/text", "a" * 1000, {"If-None-Match": "*"})
    expect("a key is created", created.status, 200)
    expect("it is created only once", proxy.send("PUT", "/v1/kv/text", "", {"If-None-Match": "*"}).status, 412)
    read = proxy.send("GET", "/v1/kv/text", headers={"Accept-Encoding": "gzip"})
    value = gzip.decompress(read.body) if read.headers["Content-Encoding"] else read.body
    expect("the value is read", value, b"a" * 1000)
    etag = read.headers["ETag"]
    expect(f"{etag} validates a cache", proxy.send("GET", "/v1/kv/text", None, {"If-None-Match": etag}).status, 304)
    writes = [proxy.send("PUT", "/v1/kv/text", "b", {"If-Match": etag}).status for _ in range(2)]
    expect(f"{etag} permits one write", writes, [200, 412])
    expect("the key is deleted", json.loads(proxy.send("DELETE", "/v1/kv/text").body)["deleted"], 1)

    for path in ["a/b", "a%2Fc", "a//b/", "a/../b", "a%252Fb", "a+b%20%3F%23", "%C3%BC", "%6B" * MAX_KEY_BYTES]:
        proxy.send("PUT", f"/v1/kv/{path}", "v")
        read = proxy.send("GET", f"/v1/kv/{path}", headers={"Accept": "application/json"})
        is_intact = read.status == 200 and json.loads(read.body)["kv"]["key"] == urllib.parse.unquote(path)
        expect(f"the key {path[:20]} arrives intact", is_intact, True)

    large = os.urandom(MAX_VALUE_BYTES)
    expect("the largest value is written", proxy.send("PUT", "/v1/kv/large", large).status, 200)
    expect("and read", proxy.send("GET", "/v1/kv/large").body == large, True)


def check_streams(proxy):
    with proxy.open("GET", "/v1/watch?prefix=watched/") as watch:
        watch.readline()
        for key in ("watched/1", "watched/2"):
            proxy.send("PUT", f"/v1/kv/{key}", "v")
            data = next(line for line in watch if line.startswith(b"data: "))
            expect(f"a watch streams {key}", json.loads(data[6:])["events"][0]["kv"]["key"], key)
    backup = proxy.send("GET", "/v1/backup")
    expect("a backup is complete", (backup.status, len(backup.body)), (200, int(backup.headers["Content-Length"])))


def check_console(proxy, root=""):
    page = urllib.parse.urljoin(f"{root}/ui", proxy.send("GET", f"{root}/ui").headers["Location"])
    links = re.findall(r'(?:href|src)="([^"]*\.(?:css|js))"', proxy.send("GET", page).body.decode())
    loaded = {(Path(link).suffix, proxy.send("GET", urllib.parse.urljoin(page, link)).status) for link in links}
    expect(f"the console loads from {page}", loaded, {(".css", 200), (".js", 200)})
    for origin, method, path, status in [
        (proxy.url, "PUT", "/v1/kv/console", 200),
        ("http://evil.example", "PUT", "/v1/kv/console", 403),
        ("http://10.9.9.9", "POST", "/v1/txn", 403),
    ]:
        written = proxy.send(method, root + path, "{}", {"Origin": origin, "Content-Type": "text/plain"})
        expect(f"{method} from a page of {origin}", written.status, status)
    location = f"{root}/v1/openapi.json"
    server = json.loads(proxy.send("GET", location).body)["servers"][0]["url"]
    expect("the description names the API's root", urllib.parse.urljoin(location, server), f"{root}/")


def check_grpc(cluster, proxy):
    run(*command(cluster, proxy, "set", "grpc/a", "first"))
    expect("gRPC writes and reads", run(*command(cluster, proxy, "get", "grpc/a")).split()[-1], "first")
    cluster.sandbox.start("watch", *command(cluster, proxy, "watch", "grpc/a", "--initial"))
    wait_for("the watch to start", lambda: "first" in cluster.sandbox.output("watch"))
    run(*command(cluster, proxy, "set", "grpc/a", "second"))
    wait_for("the watch to report a change", lambda: "second" in cluster.sandbox.output("watch"))
    print("ok: a gRPC watch streams", flush=True)


def check_failover(cluster, proxy):
    status = json.loads(proxy.send("GET", "/v1/cluster").body)
    for number in range(45):
        if number == 15:
            cluster.kill(status["leader"])
        run(*command(cluster, proxy, "set", f"failover/{number}", "v"))
    keys = json.loads(proxy.send("GET", "/v1/kv?prefix=failover/").body)["kvs"]
    expect("45 Sets are applied once each while the leader is killed", [key["version"] for key in keys], [1] * 45)
    down = wait_for("a failed check", lambda: re.findall(r"(\w+) is DOWN", cluster.sandbox.output("haproxy-0")))
    expect("only the killed node fails its health check", down, [status["leader"]])


def test_nginx_defaults(cluster, tools):
    """Checks an nginx that keeps its default `Host` header and HTTP/1.0, and serves the API under a sub-path."""
    port, node = cluster.sandbox.port(), f"127.0.0.1:{cluster.ports['n1']}"
    start_nginx(cluster.sandbox, tools, port, f"""
        upstream lograft {{ server {node}; }}
        server {{
            listen 127.0.0.1:{port};
            location / {{ proxy_pass http://{node}; }}
            location /lograft/ {{ proxy_pass http://lograft/; }}
        }}
    """)
    proxy = Endpoint(port).wait()
    check_console(proxy)
    check_console(proxy, "/lograft")


@pytest.mark.parametrize("tls", [False, True], ids=["plaintext", "tls"])
@pytest.mark.parametrize("start", [nginx, haproxy])
def test_proxy(sandbox, lograft, tools, start, tls):
    cluster = start_cluster(sandbox, lograft, tls)
    proxy = start(cluster, tools, ca_of(cluster) if tls else None).wait()
    check_keys(proxy)
    check_streams(proxy)
    check_console(proxy)
    check_grpc(cluster, proxy)
    if tls:
        distrusting = start(cluster, tools, cluster.directory / "certs/other/ca.crt")
        status = wait_for("the second proxy", lambda: distrusting.send("GET", "/readyz").status)
        expect("nodes of another CA are refused", status in (502, 503), True)
        result = subprocess.run(command(cluster, distrusting, "get", "grpc/a"), capture_output=True, text=True)
        expect(f"also for gRPC ({result.stderr.strip()})", result.returncode != 0, True)
    if start is haproxy:
        check_failover(cluster, proxy)

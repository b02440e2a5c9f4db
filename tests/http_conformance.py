"""Checks the HTTP API with schemathesis, and behind nginx and HAProxy. Run it with scripts/soak-parts/http-conformance.

    http_conformance.py LOGRAFT TOOLS_DIRECTORY PART...
"""

import gzip
import http.client
import json
import os
import pwd
import re
import shutil
import signal
import ssl
import subprocess
import sys
import tempfile
import urllib.parse
from collections import namedtuple
from pathlib import Path

from etcd_programs import STEP_LIMIT_S, Failure, Sandbox, expect, run, wait_for

PART_LIMIT_S = 600
GUIDE = Path(__file__).resolve().parent.parent / "docs/guide/proxy.md"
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


class Cluster:
    """Nodes, and certificates for them and for a proxy. With `tls`, the client ports use TLS."""

    def __init__(self, sandbox, lograft, names=("n1", "n2", "n3"), tls=False):
        self.sandbox, self.lograft = sandbox, lograft
        self.certs = sandbox.directory / "certs"
        self.ca = self.certs / "ca.crt"
        run(lograft, "cert", "all", *names, "--host", "nodes.internal,127.0.0.1", "--dir", self.certs)
        run(lograft, "cert", "node", "kv", "--host", "kv.example.com,127.0.0.1", "--dir", self.certs)
        run(lograft, "cert", "ca", "--dir", self.certs / "other")
        (self.certs / "kv.pem").write_text((self.certs / "kv.crt").read_text() + (self.certs / "kv.key").read_text())
        peers = {name: f"http://127.0.0.1:{sandbox.port()}" for name in names}
        members = ",".join(f"{name}={url}" for name, url in peers.items())
        self.nodes, self.processes = {}, {}
        for name, peer_url in peers.items():
            node = self.nodes[name] = Endpoint(sandbox.port(), self.ca if tls else None)
            files = [f"--cert-file={self.certs}/{name}.crt", f"--key-file={self.certs}/{name}.key"] if tls else []
            self.processes[name] = sandbox.start(
                name, lograft, "serve", f"--name={name}", f"--initial-cluster={members}",
                f"--listen-client-urls={node.url}", f"--listen-peer-urls={peer_url}", *files,
            )
        for node in self.nodes.values():
            node.wait()

    def command(self, endpoint, *arguments):
        """A command line with `endpoint` as the only endpoint."""
        return [self.lograft, *arguments, f"--endpoints={endpoint.url}", f"--cacert={self.ca}"]

    def localize(self, configuration, port, ca):
        """Replaces the addresses and paths of a configuration from the guide."""
        for number, node in enumerate(self.nodes.values(), 1):
            configuration = replace(configuration, f"10.0.0.{number}:2379", f"127.0.0.1:{node.port}")
        configuration = re.sub(r":?\b443\b", f"127.0.0.1:{port}", configuration)
        configuration = re.sub(r"/etc/\w+/ca\.crt", str(ca), configuration)
        return re.sub(r"/etc/\w+/", f"{self.certs}/", configuration)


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
    start_nginx(cluster.sandbox, tools, port, cluster.localize(configuration, port, nodes_ca))
    return Endpoint(port, cluster.ca)


def haproxy(cluster, tools, nodes_ca):
    port = cluster.sandbox.port()
    configuration, verification = guide_blocks("haproxy")
    if nodes_ca:
        configuration = replace(configuration, "    server n1", f"{verification}    server n1")
    start_proxy(cluster.sandbox, tools, "haproxy", cluster.localize(configuration, port, nodes_ca), "-db", "-f")
    return Endpoint(port, cluster.ca)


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
    run(*cluster.command(proxy, "set", "grpc/a", "first"))
    expect("gRPC writes and reads", run(*cluster.command(proxy, "get", "grpc/a")).split()[-1], "first")
    cluster.sandbox.start("watch", *cluster.command(proxy, "watch", "grpc/a", "--initial"))
    wait_for("the watch to start", lambda: "first" in cluster.sandbox.output("watch"))
    run(*cluster.command(proxy, "set", "grpc/a", "second"))
    wait_for("the watch to report a change", lambda: "second" in cluster.sandbox.output("watch"))
    print("ok: a gRPC watch streams", flush=True)


def check_failover(cluster, proxy):
    status = json.loads(proxy.send("GET", "/v1/cluster").body)
    for number in range(45):
        if number == 15:
            cluster.processes[status["leader"]].kill()
        run(*cluster.command(proxy, "set", f"failover/{number}", "v"))
    keys = json.loads(proxy.send("GET", "/v1/kv?prefix=failover/").body)["kvs"]
    expect("45 Sets are applied once each while the leader is killed", [key["version"] for key in keys], [1] * 45)
    down = wait_for("a failed check", lambda: re.findall(r"(\w+) is DOWN", cluster.sandbox.output("haproxy-0")))
    expect("only the killed node fails its health check", down, [status["leader"]])


def check_nginx_defaults(cluster, tools):
    """Checks an nginx that keeps its default `Host` header and HTTP/1.0, and serves the API under a sub-path."""
    port, node = cluster.sandbox.port(), f"127.0.0.1:{cluster.nodes['n1'].port}"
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


def check_proxy(directory, lograft, tools, start):
    for tls in (False, True):
        print(f"-- {'TLS' if tls else 'plaintext'} to the nodes", flush=True)
        with Sandbox(directory / ("tls" if tls else "plaintext")) as sandbox:
            cluster = Cluster(sandbox, lograft, tls=tls)
            proxy = start(cluster, tools, cluster.ca if tls else None).wait()
            check_keys(proxy)
            check_streams(proxy)
            check_console(proxy)
            check_grpc(cluster, proxy)
            if tls:
                distrusting = start(cluster, tools, cluster.certs / "other/ca.crt")
                status = wait_for("the second proxy", lambda: distrusting.send("GET", "/readyz").status)
                expect("nodes of another CA are refused", status in (502, 503), True)
                result = subprocess.run(cluster.command(distrusting, "get", "grpc/a"), capture_output=True, text=True)
                expect(f"also for gRPC ({result.stderr.strip()})", result.returncode != 0, True)
            if start is haproxy:
                check_failover(cluster, proxy)
            elif not tls:
                check_nginx_defaults(cluster, tools)


def check_openapi(directory, lograft, tools):
    with Sandbox(directory / "node") as sandbox:
        # With one node, no generated request can remove a member that the others need.
        node = Cluster(sandbox, lograft, ["n1"]).nodes["n1"]
        node.send("PUT", "/v1/kv/0", "v")
        description = json.loads(node.send("GET", "/v1/openapi.json").body)
        # The description allows future fields, but today's responses must have no undescribed ones.
        for schema in description["components"]["schemas"].values():
            if "properties" in schema:
                schema["additionalProperties"] = False
        # Almost any generated cluster id would get status 503, and keep the request from its handler.
        for operation in (operation for path in description["paths"].values() for operation in path.values()):
            operation["parameters"] = [one for one in operation["parameters"] if one["name"] != "lograft-cluster-id"]
        (sandbox.directory / "openapi.json").write_text(json.dumps(description))
        command = [
            tools / "schemathesis/bin/schemathesis", "run", "openapi.json", f"--url={node.url}", "--checks=all",
            "--max-examples=25", "--no-shrink", "--generation-database=none", f"--request-timeout={STEP_LIMIT_S}",
            # These measure how fast data is generated, which depends on the machine's load.
            "--suppress-health-check=too_slow,filter_too_much",
            # Validity also depends on the store's state and on combinations of fields, which no schema expresses.
            "--exclude-checks=positive_data_acceptance",
            # A watch never ends. `check_streams` covers it.
            "--exclude-operation-id=watch",
        ]
        hooks = shutil.copy(Path(__file__).with_name("schemathesis_hooks.py"), sandbox.directory)
        result = subprocess.run(command, cwd=sandbox.directory, env={**os.environ, "SCHEMATHESIS_HOOKS": hooks})
        expect("schemathesis's exit code", result.returncode, 0)


def interrupt(number, _frame):
    sys.exit(f"timed out after {PART_LIMIT_S} s" if number == signal.SIGALRM else "interrupted")


def main(lograft, tools, *parts):
    lograft, tools = os.path.abspath(shutil.which(lograft) or lograft), Path(tools).resolve()
    checks = {
        "openapi": lambda directory: check_openapi(directory, lograft, tools),
        "nginx": lambda directory: check_proxy(directory, lograft, tools, nginx),
        "haproxy": lambda directory: check_proxy(directory, lograft, tools, haproxy),
    }
    # These variables could direct requests to a real cluster or proxy.
    for name in list(os.environ):
        if name.startswith("LOGRAFT_") or name.lower().endswith("_proxy"):
            del os.environ[name]
    for number in (signal.SIGALRM, signal.SIGHUP, signal.SIGINT, signal.SIGTERM):
        signal.signal(number, interrupt)
    work = Path(tempfile.mkdtemp(prefix="http-conformance-"))
    try:
        for part in dict.fromkeys(parts):
            print(f"== {part}", flush=True)
            (work / part).mkdir()
            signal.alarm(PART_LIMIT_S)
            checks[part](work / part)
    except BaseException:
        print(f"the logs are in {work}", file=sys.stderr)
        raise
    shutil.rmtree(work)
    print(f"summary: http: {', '.join(parts)}")


if __name__ == "__main__":
    main(*sys.argv[1:])

"""Checks etcdctl, Kubernetes, Patroni, Prometheus, kubeadm and a migration on three nodes. Run it with scripts/soak-parts/etcd-programs.

    etcd_programs.py LOGRAFT TOOLS_DIRECTORY PROGRAM...
"""

import base64
import contextlib
import ctypes
import http.client
import json
import os
import re
import shutil
import signal
import socket
import ssl
import subprocess
import sys
import tempfile
import threading
import time
import urllib.error
import urllib.parse
import urllib.request
import uuid
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

PROGRAM_LIMIT_S = 600
STEP_LIMIT_S = 120
CLONE_NEWNET = 0x40000000


class Failure(Exception):
    pass


def expect(what, actual, expected):
    if actual != expected:
        raise Failure(f"{what}: got {actual!r}, expected {expected!r}")
    print(f"ok: {what}", flush=True)


def wait_for(what, probe):
    """Returns the first true result of `probe`. A refused connection or a failed command means "not yet"."""
    deadline, last = time.monotonic() + STEP_LIMIT_S, None
    while time.monotonic() < deadline:
        try:
            if last := probe():
                return last
        except (OSError, http.client.HTTPException, subprocess.SubprocessError) as error:
            last = error
        time.sleep(0.2)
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
        directory.mkdir()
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


class Cluster:
    def __init__(self, sandbox, lograft, server=None):
        self.lograft = lograft
        peers = {name: f"http://127.0.0.1:{sandbox.port()}" for name in ("n1", "n2", "n3")}
        members = ",".join(f"{name}={url}" for name, url in peers.items())
        self.nodes = {}
        for name, peer_url in peers.items():
            endpoint = f"127.0.0.1:{sandbox.port()}"
            self.nodes[endpoint] = sandbox.start(
                name, *(server or [lograft, "serve"]), f"--name={name}", f"--initial-cluster={members}",
                f"--listen-client-urls=http://{endpoint}", f"--listen-peer-urls={peer_url}",
                f"--advertise-client-urls=http://{endpoint}", f"--initial-advertise-peer-urls={peer_url}",
            )
        self.endpoints = list(self.nodes)
        wait_for("three ready nodes", lambda: all(request(f"http://{e}/readyz").status == 200 for e in self.nodes))

    def leader(self):
        statuses = json.loads(run(self.lograft, "status", "--endpoints", ",".join(self.endpoints), "-w", "json"))
        return next((node["endpoint"] for node in statuses if node["status"]["role"] == "leader"), None)

    def kill_leader(self):
        process = self.nodes[wait_for("a leader", self.leader)]
        process.kill()
        process.wait()


def check_etcdctl(sandbox, endpoints, tools):
    etcdctl = [tools / "etcd/usr/bin/etcdctl", "--endpoints", ",".join(endpoints), "--command-timeout=30s"]

    def ctl(*arguments, stdin=""):
        return run(*etcdctl, *arguments, stdin=stdin).split()

    revision = json.loads(run(*etcdctl, "put", "color", "red", "-w", "json"))["header"]["revision"]
    expect("get returns what put wrote", ctl("get", "color"), ["color", "red"])
    sandbox.start("watch", *etcdctl, "watch", "color", f"--rev={revision}")
    wait_for("the watch to replay the put", lambda: "red" in sandbox.output("watch"))

    swap = 'value("color") = "red"\n\nput color green\n\nget color\n\n'
    expect("a txn takes the success branch", ctl("txn", stdin=swap), ["SUCCESS", "OK"])
    expect("a txn takes the failure branch", ctl("txn", stdin=swap), ["FAILURE", "color", "green"])

    lease = ctl("lease", "grant", "600")[1]
    ctl("put", "color", "blue", f"--lease={lease}")
    expect("a lease is renewed", ctl("lease", "keep-alive", "--once", lease)[-1], "TTL(600)")
    expect("a lease lists its keys", ctl("lease", "timetolive", "--keys", lease)[-1], "keys([color])")
    ctl("lease", "revoke", lease)
    expect("revoking a lease deletes its keys", ctl("get", "color"), [])

    wait_for("the watch to report the deletion", lambda: "DELETE\ncolor" in sandbox.output("watch"))
    events = "PUT color red PUT color green PUT color blue DELETE color"
    expect("a watch reports each change once", sandbox.output("watch").split(), events.split())

    holder = sandbox.start("holder", *etcdctl, "lock", "--ttl=600", "mutex")
    wait_for("the first client to hold the lock", lambda: "mutex/" in sandbox.output("holder"))
    sandbox.start("waiter", *etcdctl, "lock", "--ttl=600", "mutex")
    wait_for("the second client to queue", lambda: len(ctl("get", "--prefix", "--keys-only", "mutex/")) == 2)
    expect("a held lock blocks a second client", sandbox.output("waiter"), "")
    stop(holder)
    key = wait_for("the second client to hold the lock", lambda: sandbox.output("waiter").split())[0]
    expect("a released lock passes to the waiter", ctl("get", "--prefix", "--keys-only", "mutex/"), [key])


class ApiServer:
    TOKEN = "test-token"
    HEADERS = {"Authorization": f"Bearer {TOKEN}", "Content-Type": "application/json"}

    def __init__(self, sandbox, endpoints, tools, *tls):
        port = sandbox.port()
        self.url = f"https://127.0.0.1:{port}"
        (sandbox.directory / "tokens.csv").write_text(f"{self.TOKEN},tester,1,system:masters\n")
        run("openssl", "genrsa", "-out", sandbox.directory / "signing.pem", "2048")
        self.process = sandbox.start(
            "kube-apiserver", tools / "kubernetes/bin/kube-apiserver",
            "--etcd-servers=" + ",".join(f"{'https' if tls else 'http'}://{endpoint}" for endpoint in endpoints), *tls,
            "--bind-address=127.0.0.1", f"--secure-port={port}", "--cert-dir=certs", "--token-auth-file=tokens.csv",
            # Kubernetes refuses to publish a loopback address as the endpoint of its own service.
            "--advertise-address=127.0.0.1", "--endpoint-reconciler-type=none",
            "--service-account-key-file=signing.pem", "--service-account-signing-key-file=signing.pem",
            "--service-account-issuer=https://lograft.test", "--service-cluster-ip-range=10.96.0.0/24",
        )
        wait_for("kube-apiserver to be ready", lambda: self.call("GET", "/readyz").status == 200)
        wait_for("the default namespace", lambda: self.call("GET", "/api/v1/namespaces/default").status == 200)

    def call(self, method, path, body=None, **query):
        url = f"{self.url}{path}?{urllib.parse.urlencode(query)}"
        return request(url, method, body, self.HEADERS)

    def connection(self):
        return http.client.HTTPSConnection(self.url.removeprefix("https://"), timeout=60, context=unverified_tls())

    def json(self, method, path, body=None, **query):
        response = self.call(method, path, body, **query)
        if response.status >= 300:
            raise Failure(f"{method} {path}: {response.status} {response.read().decode()}")
        return json.load(response)


def check_kubernetes(sandbox, cluster, tools):
    api = ApiServer(sandbox, cluster.endpoints, tools)
    maps = "/api/v1/namespaces/default/configmaps"
    names = [f"map-{number:02}" for number in range(25)]
    start = api.json("GET", maps)["metadata"]["resourceVersion"]
    watch = sandbox.enter_context(api.call("GET", maps, watch=1, resourceVersion=start))
    expect("a watch starts", watch.status, 200)

    created = [api.json("POST", maps, {"metadata": {"name": name}}) for name in names]
    expect("a second create conflicts", api.call("POST", maps, {"metadata": {"name": names[0]}}).status, 409)
    updated, deleted = f"{maps}/{names[0]}", f"{maps}/{names[-1]}"
    api.json("PUT", updated, {**created[0], "data": {"writer": "first"}})
    page = api.json("GET", maps, limit=10)
    expect("a page counts the remaining objects", page["metadata"]["remainingItemCount"], 15)

    cluster.kill_leader()
    # A write that races with the kill may have an unknown outcome, so a read waits for the new leader.
    wait_for("a read after the leader was killed", lambda: api.call("GET", updated).status == 200)
    stale = {**created[0], "data": {"writer": "second"}}
    expect("a stale update conflicts", api.call("PUT", updated, stale).status, 409)
    expect("the first update survives the leader", api.json("GET", updated)["data"], {"writer": "first"})
    api.json("DELETE", deleted)
    expect("a deleted object is gone", api.call("GET", deleted).status, 404)
    api.json("POST", maps, {"metadata": {"name": "map-new"}})

    listed = page["items"]
    while token := page["metadata"].get("continue"):
        page = api.json("GET", maps, limit=10, **{"continue": token})
        listed += page["items"]
    expect("later pages show the state of the first", [item["metadata"]["name"] for item in listed], names)

    changes = [("ADDED", name) for name in names]
    changes += [("MODIFIED", names[0]), ("DELETED", names[-1]), ("ADDED", "map-new")]
    events = [json.loads(line) for _, line in zip(changes, watch)]
    seen = [(event["type"], event["object"]["metadata"].get("name")) for event in events]
    expect("the watch reports each change once, across the failover", seen, changes)


class PatroniMember:
    """Patroni with its PostgreSQL server."""

    def __init__(self, sandbox, name, tools, **etcd3):
        self.sandbox, self.name, self.port = sandbox, name, sandbox.port()
        self.api = f"127.0.0.1:{sandbox.port()}"
        self.bin = max(Path("/usr/lib/postgresql").glob("*/bin/initdb")).parent
        self.home = sandbox.directory / name
        self.home.mkdir()
        # PostgreSQL refuses to run as root, and another user may be unable to read the tools directory.
        self.user = {"user": "postgres", "group": "postgres", "extra_groups": []} if os.geteuid() == 0 else {}
        if self.user:
            shutil.chown(self.home, "postgres")
        shutil.copytree(tools / "patroni", self.home / "python", symlinks=True)
        self.python, self.config = self.home / "python/bin/python3", self.home / "patroni.yml"
        sandbox.callback(self.stop_postgres)
        self.start(etcd3)

    def start(self, etcd3):
        address = f"127.0.0.1:{self.port}"
        self.config.write_text(json.dumps({
            "scope": "test",
            "name": self.name,
            "etcd3": etcd3,
            "restapi": {"listen": self.api, "connect_address": self.api},
            "bootstrap": {"dcs": {"loop_wait": 2}, "initdb": ["no-sync", {"auth": "trust"}, {"locale": "C"}]},
            "postgresql": {
                "listen": address,
                "connect_address": address,
                "bin_dir": str(self.bin),
                "data_dir": str(self.home / "data"),
                "pgpass": str(self.home / "pgpass"),
                "authentication": {"superuser": {"username": "postgres"}, "replication": {"username": "replicator"}},
                "parameters": {"unix_socket_directories": ""},
                "basebackup": [{"checkpoint": "fast"}, "no-sync"],
            },
        }))
        self.process = self.sandbox.start(self.name, self.python, "-m", "patroni", self.config, **self.user)

    def stop_postgres(self):
        """PostgreSQL outlives a Patroni that had to be killed."""
        command = [self.bin / "pg_ctl", "stop", "--mode=immediate", "--pgdata", self.home / "data"]
        subprocess.run(command, capture_output=True, cwd=self.home, check=False, **self.user)

    def wait_for_role(self, role):
        wait_for(f"{self.name} to be the {role}", lambda: request(f"http://{self.api}/{role}").status == 200)

    def patronictl(self, *arguments):
        return run(self.python, "-c", "from patroni.ctl import ctl; ctl()", "-c", self.config, *arguments)

    def sql(self, statement):
        return run(self.bin / "psql", "-XAt", f"postgresql://postgres@127.0.0.1:{self.port}", "-c", statement)


def check_patroni(sandbox, endpoints, tools):
    for words in (
        "user add root:root", "user add patroni:secret", "role add patroni", "user grant-role patroni patroni",
        "role grant-permission patroni readwrite /service/ --prefix", "user grant-role root root", "auth enable",
    ):
        run(tools / "etcd/usr/bin/etcdctl", "--endpoints", endpoints[0], *words.split())
    etcd3 = {"hosts": endpoints, "username": "patroni", "password": "secret"}
    first = PatroniMember(sandbox, "first", tools, **etcd3)
    first.wait_for_role("primary")
    first.sql("create table writers as select 'first' as name")
    second = PatroniMember(sandbox, "second", tools, **etcd3)

    def streaming_roles():
        members = json.loads(first.patronictl("list", "--format=json"))
        streaming = any(member["State"] == "streaming" for member in members)
        return streaming and {member["Member"]: member["Role"] for member in members}

    expect("a replica joins", wait_for("a replica", streaming_roles), {"first": "Leader", "second": "Replica"})
    first.patronictl("switchover", "--leader=first", "--candidate=second", "--force")
    second.wait_for_role("primary")
    first.wait_for_role("replica")
    roles = wait_for("the old primary to follow", streaming_roles)
    expect("a switchover swaps the roles", roles, {"first": "Replica", "second": "Leader"})
    second.sql("insert into writers values ('second')")
    wait_for("the new row to be replicated", lambda: first.sql("select 1 from writers where name = 'second'"))
    expect("the old primary has both rows", first.sql("select * from writers order by 1").split(), ["first", "second"])


def check_alerts(sandbox, cluster, tools):
    """The queries have the shape of etcd's standard alerts and dashboard."""
    address = f"127.0.0.1:{sandbox.port()}"
    job = {"job_name": "etcd", "scrape_interval": "1s", "static_configs": [{"targets": cluster.endpoints}]}
    (sandbox.directory / "prometheus.yml").write_text(json.dumps({"scrape_configs": [job]}))
    sandbox.start(
        "prometheus", tools / "prometheus/usr/bin/prometheus", "--config.file=prometheus.yml",
        "--storage.tsdb.path=series", f"--web.listen-address={address}",
    )

    def returns(count, query):
        def matches():
            response = request(f"http://{address}/api/v1/query?{urllib.parse.urlencode({'query': query})}")
            return response.status == 200 and len(json.load(response)["data"]["result"]) == count

        wait_for(f"{count} series of {query}", matches)
        print(f"ok: {query}", flush=True)

    etcdctl = [tools / "etcd/usr/bin/etcdctl", "--endpoints", cluster.endpoints[0]]
    returns(3, "etcd_server_has_leader == 1")
    run(*etcdctl, "put", "key", "value")
    returns(3, "0 < etcd_mvcc_db_total_size_in_bytes / etcd_server_quota_backend_bytes < 0.95")
    returns(3, "histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket[5m])) > 0")
    returns(6, "histogram_quantile(0.99, rate(etcd_network_peer_round_trip_time_seconds_bucket[5m])) > 0")
    returns(1, 'increase(grpc_server_handled_total{grpc_method="Put",grpc_code="OK"}[5m]) > 0')
    watch = sandbox.start("watch", *etcdctl, "watch", "key")
    returns(1, 'grpc_server_started_total{grpc_method="Watch",grpc_type="bidi_stream"} == 1')
    stop(watch)
    returns(1, 'grpc_server_handled_total{grpc_method="Watch",grpc_code="Canceled"} == 1')
    cluster.kill_leader()
    returns(2, "increase(etcd_server_leader_changes_seen_total[5m]) > 0 and on (instance) up == 1")
    returns(1, "sum by (To) (rate(etcd_network_peer_sent_failures_total[10s])) > 0.01")
    next(node for node in cluster.nodes.values() if node.poll() is None).kill()
    returns(1, "etcd_server_has_leader == 0")


class ControlPlaneHost:
    """A directory in which kubeadm runs, and the kubelet that starts its static Pods."""

    API = "10.9.0.1:6443"

    def __init__(self, sandbox, number, tools, image_tag):
        self.sandbox, self.number, self.name, self.address = sandbox, number, f"cp{number}", f"10.9.0.{number}"
        self.root = sandbox.directory / self.name
        self.etc = self.root / "etc/kubernetes"
        self.kubeadm = [tools / "kubernetes/bin/kubeadm", "--rootfs", self.root]
        (self.etc / "pki/etcd").mkdir(parents=True)
        release = re.match(r"v[\d.]+", run(self.kubeadm[0], "version", "-o", "short"))[0]
        version, endpoint = {"apiVersion": "kubeadm.k8s.io/v1beta4"}, {"localAPIEndpoint": {"advertiseAddress": self.address}}
        node = {**version, "nodeRegistration": {"name": self.name, "criSocket": "unix:///none"}}
        # A peer's certificate must cover its source address, which is the same for all hosts of this network namespace.
        etcd = {"local": {"imageTag": image_tag, "peerCertSANs": ["10.9.0.1"]}}
        cluster = {"kubernetesVersion": release, "controlPlaneEndpoint": self.API, "etcd": etcd}
        init = [{**node, "kind": "InitConfiguration", **endpoint}, {**version, "kind": "ClusterConfiguration", **cluster}]
        join = {"controlPlane": endpoint, "discovery": {"file": {"kubeConfigPath": "/etc/kubernetes/admin.conf"}}}
        (self.root / "init.yaml").write_text("\n---\n".join(map(json.dumps, init)))
        (self.root / "join.yaml").write_text(json.dumps({**node, "kind": "JoinConfiguration", **join}))

    def phases(self, command, *phases):
        for phase in phases:
            run(*self.kubeadm, command, "phase", *phase.split(), f"--config=/{command}.yaml")

    def start_pod(self, pod, *command):
        flags = wait_for(f"the manifest of {pod}", lambda: re.findall(r"- (--.*)", self.manifest(pod)))
        # The hosts share one network namespace, so each gets a loopback address of its own.
        flags = [flag.replace("=/", f"={self.root}/").replace("127.0.0.1", f"127.0.0.{self.number}") for flag in flags]
        return self.sandbox.start(f"{pod}-{self.name}", *command, *flags)

    def start_etcd(self, lograft):
        self.etcd = self.start_pod("etcd", lograft, "etcd")
        wait_for("the readiness probe", lambda: request(f"http://127.0.0.{self.number}:2381/readyz").status == 200)

    def manifest(self, pod):
        return (self.etc / f"manifests/{pod}.yaml").read_text()

    def register(self, post):
        post("nodes", {"metadata": {"name": self.name, "annotations": {"kubeadm.alpha.kubernetes.io/cri-socket": "unix:///none"}}})
        for pod in ("etcd", "kube-apiserver"):
            annotations = dict(re.findall(r"(kubeadm\.kubernetes\.io/\S+): (\S+)", self.manifest(pod)))
            post("namespaces/kube-system/pods", {
                "metadata": {
                    "name": f"{pod}-{self.name}",
                    "labels": {"component": pod, "tier": "control-plane"},
                    "annotations": {**annotations, "kubernetes.io/config.mirror": "test"},
                },
                "spec": {"nodeName": self.name, "containers": [{"name": pod, "image": pod}]},
            })


def enter_private_network():
    """Moves this thread to a new network namespace, with a loopback device and the bridge `host` at 10.9.1.1."""
    expect("a network namespace is created", ctypes.CDLL(None).unshare(CLONE_NEWNET), 0)
    run("ip", "-batch", "-", stdin="link set lo up\nlink add host up type bridge\naddress add 10.9.1.1/24 dev host\n")


def check_kubeadm(sandbox, lograft, tools):
    # kubeadm has fixed ports, and refuses loopback addresses.
    enter_private_network()
    run("ip", "address", "add", "10.9.0.1/24", "dev", "lo")
    for tag in ("3.5.30-0", "3.6.5-0"):
        with Sandbox(sandbox.directory / tag) as inner:
            grow_and_shrink([ControlPlaneHost(inner, number, tools, tag) for number in (1, 2, 3)], lograft, tools)


def grow_and_shrink(hosts, lograft, tools):
    first, headers = hosts[0], {"Authorization": f"Bearer {ApiServer.TOKEN}"}

    def post(path, body):
        expect(f"POST {path}", request(f"https://{first.API}/api/v1/{path}", "POST", body, headers).status, 201)

    def voters():
        pki = first.etc / "pki/etcd"
        tls = [f"--cacert={pki}/ca.crt", f"--cert={pki}/healthcheck-client.crt", f"--key={pki}/healthcheck-client.key"]
        members = json.loads(run(tools / "etcd/usr/bin/etcdctl", *tls, "member", "list", "-w", "json"))["members"]
        return sorted(member["name"] for member in members if not member.get("isLearner"))

    first.phases("init", "certs all", "kubeconfig all", "etcd local", "control-plane apiserver")
    first.start_etcd(lograft)
    (first.root / "tokens.csv").write_text(f"{ApiServer.TOKEN},tester,1,system:masters\n")
    first.start_pod("kube-apiserver", tools / "kubernetes/bin/kube-apiserver", f"--token-auth-file={first.root}/tokens.csv")
    wait_for("kube-apiserver", lambda: request(f"https://{first.API}/readyz", headers=headers).status == 200)
    first.phases("init", "upload-config kubeadm", "bootstrap-token")
    kubelet = "apiVersion: kubelet.config.k8s.io/v1beta1\nkind: KubeletConfiguration\n"
    post("namespaces/kube-system/configmaps", {"metadata": {"name": "kubelet-config"}, "data": {"kubelet": kubelet}})
    first.register(post)
    for host in hosts[1:]:
        for file in [*first.etc.glob("pki/**/*[cs]a.*"), first.etc / "admin.conf"]:
            shutil.copy(file, host.etc / file.relative_to(first.etc))
        host.phases("join", "control-plane-prepare certs", "control-plane-prepare control-plane")
        joining = host.sandbox.start("join", *host.kubeadm, "join", "phase", "etcd-join", "--config=/join.yaml")
        host.start_etcd(lograft)
        expect(f"kubeadm adds and promotes {host.name}", joining.wait(STEP_LIMIT_S), 0)
        host.register(post)

    # As after an upgrade, this manifest lists only the member itself.
    stop(hosts[1].etcd)
    hosts[1].phases("init", "etcd local")
    hosts[1].start_etcd(lograft)
    expect("three voters remain after a restart", voters(), ["cp1", "cp2", "cp3"])

    hosts[2].phases("init", "kubeconfig kubelet")
    run(*hosts[2].kubeadm, "reset", "phase", "remove-etcd-member")
    hosts[2].etcd.wait(STEP_LIMIT_S)
    expect("kubeadm removes a member", voters(), ["cp1", "cp2"])


class MovingCluster:
    """Three members with TLS and authentication, whose flags stay the same whichever server runs."""

    WITH_WAL_DIR = "n3"
    HOSTS = dict.fromkeys(("n1", "n2", "n3"), "127.0.0.1")
    API_SERVER_TLS = ("--etcd-cafile=ca.crt", "--etcd-certfile=apiserver.crt", "--etcd-keyfile=apiserver.key")

    def __init__(self, sandbox, tools):
        self.sandbox, self.bin, self.pki = sandbox, tools / "etcd/usr/bin", sandbox.directory
        self.peers = {name: f"https://{host}:{sandbox.port()}" for name, host in self.HOSTS.items()}
        self.urls = {name: f"https://{host}:{sandbox.port()}" for name, host in self.HOSTS.items()}
        self.endpoints = [url.removeprefix("https://") for url in self.urls.values()]
        addresses = ",".join(f"IP:{host}" for host in set(self.HOSTS.values()))
        signed = ["-CA", self.pki / "ca.crt", "-CAkey", self.pki / "ca.key", "-addext", f"subjectAltName={addresses}"]
        signed += ["-addext", "basicConstraints=CA:FALSE", "-addext", "extendedKeyUsage=serverAuth,clientAuth"]
        for name, options in (("ca", []), ("member", signed), ("apiserver", signed), ("client", signed)):
            run(
                "openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-noenc", "-subj",
                f"/CN={name}", "-keyout", self.pki / f"{name}.key", "-out", self.pki / f"{name}.crt", *options,
            )

    def identity(self, name):
        members = ",".join(f"{other}={url}" for other, url in self.peers.items())
        wal_dir = [f"--wal-dir={self.sandbox.directory / name}.wal"] if name == self.WITH_WAL_DIR else []
        return [
            f"--name={name}", f"--data-dir={self.sandbox.directory / name}", f"--initial-cluster={members}",
            f"--initial-advertise-peer-urls={self.peers[name]}", *wal_dir,
        ]

    def start_member(self, name, *server):
        files = ("cert-file=member.crt", "key-file=member.key", "trusted-ca-file=ca.crt", "client-cert-auth")
        return self.sandbox.start(
            name, *server, *self.identity(name), f"--listen-peer-urls={self.peers[name]}",
            f"--listen-client-urls={self.urls[name]}", f"--advertise-client-urls={self.urls[name]}",
            *(f"--{port}{file}" for port in ("", "peer-") for file in files),
        )

    def start(self, *server):
        self.nodes = [self.start_member(name, *server) for name in self.peers]

    def stop(self, number):
        for node in self.nodes:
            node.send_signal(number)
        for node in self.nodes:
            node.wait(STEP_LIMIT_S)

    def go_back(self, lograft):
        """Follows "Go back to etcd" in the guide, once Lograft has stopped."""
        snapshot = self.sandbox.directory / "back.db"
        directories = [self.sandbox.directory / name for name in self.peers]
        run(lograft, "backup", "--format=etcd", snapshot, *(f"--data-dir={path}" for path in directories))
        run(self.bin / "etcdutl", "snapshot", "status", snapshot)
        token = f"--initial-cluster-token={uuid.uuid4()}"
        for path in directories:
            shutil.rmtree(path)
            if path.name == self.WITH_WAL_DIR:
                shutil.rmtree(path.with_suffix(".wal"), ignore_errors=True)
            run(self.bin / "etcdutl", "snapshot", "restore", snapshot, token, *self.identity(path.name))
        snapshot.unlink()
        self.start(self.bin / "etcd")

    def ctl(self, words, user="root:secret"):
        tls = [f"--cacert={self.pki}/ca.crt", f"--cert={self.pki}/member.crt", f"--key={self.pki}/member.key"]
        return run(self.bin / "etcdctl", f"--endpoints=https://{self.endpoints[0]}", *tls, f"--user={user}", *words.split())


def check_migration(sandbox, lograft, tools):
    """Moves Kubernetes from etcd to Lograft and back, twice, while its API server runs and takes writes."""
    cluster, maps, acknowledged = MovingCluster(sandbox, tools), "/api/v1/namespaces/default/configmaps", {}
    cluster.start(cluster.bin / "etcd")
    lease = wait_for("etcd", lambda: cluster.ctl("lease grant 3600")).split()[1]
    for words in (
        f"put leased 1 --lease={lease}", "user add root:secret", "user add apiserver --no-password", "user add ann:ann",
        "role add reader", "role grant-permission reader read leased", "user grant-role ann reader",
        "user grant-role apiserver root", "user grant-role root root", "auth enable",
    ):
        cluster.ctl(words)
    api, done = ApiServer(sandbox, cluster.endpoints, tools, *cluster.API_SERVER_TLS), threading.Event()
    sandbox.callback(done.set)

    def create():
        response = api.call("POST", maps, {"metadata": {"generateName": "map-"}, "data": {"text": "x" * 1000}}, timeout="5s")
        if response.status == 201:
            metadata = json.load(response)["metadata"]
            acknowledged[metadata["name"]] = metadata["resourceVersion"]
        return response.status == 201

    def load():
        while not done.wait(0.02):
            with contextlib.suppress(OSError):
                create()

    def settings():
        listed = [cluster.ctl(words) for words in ("user list", "user get ann", "role get reader")]
        # The way back changes the ids.
        listed += sorted(line.partition(",")[2] for line in cluster.ctl("member list").splitlines())
        return [*listed, cluster.ctl("get leased", "ann:ann"), cluster.ctl(f"lease timetolive --keys {lease}").split()[-1]]

    def move(what, number, start):
        count = len(acknowledged)
        wait_for("more writes", lambda: len(acknowledged) > count + 100)
        signalled = time.monotonic()
        cluster.stop(number)
        stopped = time.monotonic()
        start()
        wait_for("a write", lambda: cluster.ctl("put probe 1"))
        served = time.monotonic()
        wait_for("a write through Kubernetes", create)
        print(
            f"summary: {what}: {stopped - signalled:.1f} s to stop, then {served - stopped:.1f} s until a write, "
            f"or {time.monotonic() - stopped:.1f} s through Kubernetes", flush=True,
        )
        wanted = dict(acknowledged)
        stored = json.loads(cluster.ctl("get /registry/configmaps/default/ --prefix --keys-only -w json"))["kvs"]
        stored = {base64.b64decode(kv["key"]).decode().split("/")[-1]: str(kv["mod_revision"]) for kv in stored}
        expect(f"all {len(wanted)} objects keep their revisions", wanted.items() - stored.items(), set())
        wait_for("the same members, users, roles and lease", lambda: settings() == before)

    def back_to_etcd():
        cluster.start(cluster.bin / "etcd")
        expect("etcd refuses Lograft's directories", [node.wait(STEP_LIMIT_S) > 0 for node in cluster.nodes], [True] * 3)
        cluster.go_back(lograft)

    with ThreadPoolExecutor(8) as pool:
        list(pool.map(lambda _: wait_for("an object", create), range(10_000)))
    before = settings()
    for _ in range(4):
        threading.Thread(target=load, daemon=True).start()
    for number in (signal.SIGTERM, signal.SIGKILL):
        move(f"takeover after {number.name}", number, lambda: cluster.start(lograft, "etcd"))
        move("back to etcd", signal.SIGTERM, back_to_etcd)


def check_patroni_migration(sandbox, lograft, tools):
    """Moves a running Patroni from etcd to Lograft and back. It refuses a known cluster id with a lower Raft term."""
    cluster = MovingCluster(sandbox, tools)
    cluster.start(cluster.bin / "etcd")
    wait_for("etcd", lambda: cluster.ctl("put probe 1"))
    (cluster.pki / "member.key").chmod(0o644)
    tls = {"protocol": "https", "cacert": "ca.crt", "cert": "member.crt", "key": "member.key"}
    primary = PatroniMember(sandbox, "primary", tools, hosts=cluster.endpoints, **tls)
    primary.wait_for_role("primary")
    primary.sql("create table moves (name text primary key)")

    def renewals():
        return sandbox.output("primary").count("the leader with the lock")

    def move(name, start):
        cluster.stop(signal.SIGTERM)
        start()
        wait_for("a write", lambda: cluster.ctl("put probe 1"))
        # A primary that has lost etcd still accepts writes for some seconds.
        before = renewals()
        wait_for(f"Patroni to renew its lock after the way {name}", lambda: renewals() >= before + 3)
        expect(f"PostgreSQL is writable after the way {name}", primary.sql(f"insert into moves values ('{name}')"), "INSERT 0 1")

    move("there", lambda: cluster.start(lograft, "etcd"))
    move("back", lambda: cluster.go_back(lograft))


def interrupt(number, _frame):
    sys.exit(f"timed out after {PROGRAM_LIMIT_S} s" if number == signal.SIGALRM else "interrupted")


def isolate():
    """Keeps the programs away from real clusters, and makes a signal stop them."""
    for name in list(os.environ):
        if name.startswith(("LOGRAFT_", "ETCD_", "ETCDCTL_", "PATRONI", "PG", "DCS_URL")):
            del os.environ[name]
    for number in (signal.SIGALRM, signal.SIGHUP, signal.SIGINT, signal.SIGTERM):
        signal.signal(number, interrupt)


def main(lograft, tools, *programs):
    lograft, tools = os.path.abspath(shutil.which(lograft) or lograft), Path(tools).resolve()
    checks = {
        "etcdctl": lambda sandbox: check_etcdctl(sandbox, Cluster(sandbox, lograft).endpoints, tools),
        "kubernetes": lambda sandbox: check_kubernetes(sandbox, Cluster(sandbox, lograft), tools),
        "patroni": lambda sandbox: check_patroni(sandbox, Cluster(sandbox, lograft).endpoints, tools),
        "alerts": lambda sandbox: check_alerts(sandbox, Cluster(sandbox, lograft, [lograft, "etcd"]), tools),
        "kubeadm": lambda sandbox: check_kubeadm(sandbox, lograft, tools),
        "migration": lambda sandbox: check_migration(sandbox, lograft, tools),
        "patroni-migration": lambda sandbox: check_patroni_migration(sandbox, lograft, tools),
    }
    isolate()
    work = Path(tempfile.mkdtemp(prefix="etcd-programs-"))
    work.chmod(0o755)
    try:
        for program in dict.fromkeys(programs):
            print(f"== {program}", flush=True)
            with Sandbox(work / program) as sandbox:
                signal.alarm(PROGRAM_LIMIT_S)
                try:
                    checks[program](sandbox)
                finally:
                    signal.alarm(0)
    except BaseException:
        print(f"the logs are in {work}", file=sys.stderr)
        raise
    shutil.rmtree(work)
    print(f"summary: programs: {', '.join(programs)} on three nodes")


if __name__ == "__main__":
    main(*sys.argv[1:])

"""What a cluster needs to move between etcd and Lograft."""

import uuid

from .cluster import LOOPBACK, Cluster
from .sandbox import run

API_SERVER_TLS = ("--etcd-cafile=ca.crt", "--etcd-certfile=apiserver.crt", "--etcd-keyfile=apiserver.key")


def secured_cluster(sandbox, lograft, hosts=LOOPBACK):
    """Returns a stopped cluster whose ports all require certificates. Those are in its directory."""
    pki = sandbox.directory
    addresses = ",".join(f"IP:{host}" for host in set(hosts.values()))
    signed = ["-CA", pki / "ca.crt", "-CAkey", pki / "ca.key", "-addext", f"subjectAltName={addresses}"]
    signed += ["-addext", "basicConstraints=CA:FALSE", "-addext", "extendedKeyUsage=serverAuth,clientAuth"]
    for name, options in (("ca", []), ("member", signed), ("apiserver", signed), ("client", signed)):
        run(
            "openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-noenc", "-subj",
            f"/CN={name}", "-keyout", pki / f"{name}.key", "-out", pki / f"{name}.crt", *options,
        )

    cluster = Cluster(sandbox, lograft, hosts, client_scheme="https", peer_scheme="https")
    files = ("cert-file=member.crt", "key-file=member.key", "trusted-ca-file=ca.crt", "client-cert-auth")
    for name in hosts:
        cluster.flags[name] += [f"--{port}{file}" for port in ("", "peer-") for file in files]
    cluster.client_flags += [f"--cacert={pki}/ca.crt", f"--cert={pki}/apiserver.crt", f"--key={pki}/apiserver.key"]
    return cluster


class Etcd:
    """etcd's programs, for a `secured_cluster`."""

    def __init__(self, cluster, tools):
        self.cluster = cluster
        self.bin = tools / "etcd/usr/bin"
        self.server = self.bin / "etcd"

    def ctl(self, words, user="root:secret"):
        pki = self.cluster.directory
        tls = [f"--cacert={pki}/ca.crt", f"--cert={pki}/member.crt", f"--key={pki}/member.key"]
        return run(self.bin / "etcdctl", f"--endpoints={self.cluster.urls['n1']}", *tls, f"--user={user}", *words.split())

    def go_back(self):
        """Follows "Go back to etcd" in the guide, once Lograft has stopped."""
        cluster = self.cluster
        snapshot = cluster.directory / "back.db"
        directories = [f"--data-dir={cluster.directory / name}" for name in cluster.hosts]
        run(cluster.lograft, "backup", "--format=etcd", snapshot, *directories)
        run(self.bin / "etcdutl", "snapshot", "status", snapshot)

        cluster.wipe()
        token = f"--initial-cluster-token={uuid.uuid4()}"
        for name in cluster.hosts:
            run(self.bin / "etcdutl", "snapshot", "restore", snapshot, token, *cluster.identity(name))
        snapshot.unlink()
        cluster.use(self.server).start()

"""kubeadm adds and removes members. This needs root."""

import json
import re
import shutil

import pytest

from ..kubernetes import ApiServer
from ..sandbox import STEP_LIMIT_S, Sandbox, expect, private_network, request, run, stop, wait_for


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


@pytest.mark.tools("etcd", "kubernetes")
def test_kubeadm(sandbox, lograft, tools):
    # kubeadm has fixed ports, and refuses loopback addresses.
    sandbox.enter_context(private_network())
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

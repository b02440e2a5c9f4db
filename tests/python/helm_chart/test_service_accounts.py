"""Pods that authenticate with the tokens of their service accounts."""

import json
import time

import pytest

from ..sandbox import wait_for
from .release import Release

# The shortest lifetime that Kubernetes allows, and the clock skew that a node allows.
TOKEN_LIFETIME_S = 600
CLOCK_SKEW_S = 60
MOUNT = "/var/run/secrets/lograft"


def start_pod(release, name, account, *arguments):
    """Runs `lograft` in a pod that has a projected token, and no Secret."""
    variables = {
        "LOGRAFT_ENDPOINTS": f"https://{release.host}:2379",
        "LOGRAFT_CACERT": f"{MOUNT}/ca.crt",
        "LOGRAFT_TOKEN_FILE": f"{MOUNT}/token",
    }
    container = {
        "name": "app",
        "image": "lograft:rig",
        "command": ["/lograft", *arguments],
        "env": [{"name": name, "value": value} for name, value in variables.items()],
        "volumeMounts": [{"name": "lograft", "mountPath": MOUNT}],
        "securityContext": {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}},
    }
    token = {"path": "token", "audience": "lograft-test", "expirationSeconds": TOKEN_LIFETIME_S}
    sources = [{"serviceAccountToken": token}, {"configMap": {"name": "lograft-ca"}}]
    spec = {
        "serviceAccountName": account,
        "restartPolicy": "Never",
        "securityContext": {"runAsNonRoot": True, "runAsUser": 1000, "seccompProfile": {"type": "RuntimeDefault"}},
        "containers": [container],
        "volumes": [{"name": "lograft", "projected": {"sources": sources}}],
    }
    pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec}
    release.kubectl("apply", "--filename=-", stdin=json.dumps(pod))


def test_a_pod_needs_no_secret_and_keeps_its_lock_across_a_rotation(release):
    if type(release) is not Release:
        pytest.skip("it takes twelve minutes, and does not depend on how the chart is applied")
    release.deploy(release.use_tls() | release.use_token() | {"auth.kubernetesAudience": "lograft-test"})
    release.kubectl("create", "configmap", "lograft-ca", f"--from-file={release.directory / 'certs/ca.crt'}")
    for account in ("checkout", "other"):
        release.kubectl("create", "serviceaccount", account)
    subject = f"system:serviceaccount:{release.namespace}:checkout"
    release.exec("role", "set", "app", "--read", "app/", "--write", "app/lock/")
    release.exec("binding", "set", "app", "--issuer", "kubernetes", "--claim", f"sub={subject}", "--role", "app")
    release.exec("set", "app/limit", "first")

    watch = ["/lograft", "watch", "--initial", "app/limit"]
    start_pod(release, "checkout", "checkout", "lock", "app/lock", "--", *watch)
    start_pod(release, "other", "other", "get", "app/limit")
    release.kubectl("wait", "pod/checkout", "--for=condition=Ready", "--timeout=2m")
    release.kubectl("wait", "pod/other", "--for=jsonpath={.status.phase}=Failed", "--timeout=2m")
    assert "matches no binding" in release.kubectl("logs", "other")
    wait_for("the settings", lambda: "first" in release.kubectl("logs", "checkout"))
    lock = release.exec("get", "--prefix", "app/lock/")
    assert lock and f"kubernetes:{subject}" in release.exec("lease", "list", "--write-out=json")

    first_token_ends = time.monotonic() + TOKEN_LIFETIME_S + CLOCK_SKEW_S
    while time.monotonic() < first_token_ends:
        assert release.exec("get", "--prefix", "app/lock/") == lock
        time.sleep(10)
    release.exec("set", "app/limit", "second")
    wait_for("the change", lambda: "second" in release.kubectl("logs", "checkout"))
    assert release.exec("get", "--prefix", "app/lock/") == lock

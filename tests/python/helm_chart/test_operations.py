"""Installing, restarting, upgrading and scaling."""

import json
import ssl
import subprocess
from pathlib import Path

import pytest

from ..conftest import script
from ..sandbox import run, wait_for
from .load import Load
from .release import CHART, RenderedRelease


def test_routine_operations_lose_no_write(release):
    release.deploy(release.use_tls() | release.use_token())
    load = Load(release)

    def check(step):
        release.wait_until_settled()
        load.check(step)

    release.deploy({"resources.limits.memory": "400Mi", "settings.max-request-bytes": "4MiB"})
    check("change values")
    release.kubectl("delete", "pod", json.loads(release.eventually("GET", "/v1/cluster"))["leader"])
    check("delete the leader's pod")
    wait_for("an eviction", lambda: release.evict(0))
    assert not release.evict(1)
    check("evict a pod")
    release.lose_volumes(1)
    check("lose a volume")
    assert release.voters() == 3
    release.kubectl("delete", "pods", "--all")
    check("delete all pods")
    release.uninstall()
    release.deploy()
    check("uninstall, and install on the kept volumes")


def test_a_rolling_restart_fails_no_request(release):
    load = Load(release.deploy())
    release.kubectl("rollout", "restart", "statefulset/lograft")
    release.wait_until_settled()
    load.check("restart")
    assert load.errors == []


def test_another_namespace_reaches_every_member(release):
    release.deploy()
    output = run("lograft", "health", "--cluster", "--wait=1m", f"--endpoints={release.host}:2379")
    assert output.count(", healthy") == 3


def test_scaling_with_authentication_restarts_no_other_pod(release):
    release.deploy(release.use_tls() | release.use_token() | {"replicas": 1})
    load = Load(release)
    for replicas in (3, 5, 3, 5):
        before = release.runs()
        release.deploy({"replicas": replicas})
        assert release.voters() == replicas
        after = release.runs()
        assert all(after[pod] == before[pod] for pod in before.keys() & after.keys())
        load.check(f"scale to {replicas}")


def test_an_installation_that_has_failed_can_be_repeated(release):
    with pytest.raises(subprocess.CalledProcessError):
        release.apply({"resources.requests.cpu": 1000}, hook_timeout_s=10)
    assert "lograft-state" not in release.kubectl("get", "configmaps")

    release.uninstall()
    release.apply({"resources.requests.cpu": "20m"})
    release.wait_until_settled()
    assert "lograft-state" in release.kubectl("get", "configmaps")


def test_a_release_of_the_previous_chart_upgrades_under_load(release):
    release.chart = Path(script("release-parts/previous-release", "--source"), "deploy/helm")
    certs = release.directory / "certs"
    pods = [f"lograft-{pod}" for pod in range(3)]
    hosts = ",".join([release.host, *(f"{pod}.lograft-nodes" for pod in pods)])
    run("lograft", "cert", "all", *pods, "--host", hosts, "--dir", certs)
    files = ["ca.crt", *(f"{pod}.{kind}" for pod in pods for kind in ("crt", "key"))]
    release.put_secret("old-certs", *(f"--from-file={certs / file}" for file in files))
    release.tls = ssl.create_default_context(cafile=certs / "ca.crt")
    release.apply({"tls.secretName": "old-certs", "image.tag": "previous"})
    release.wait_until_settled()
    load = Load(release)

    release.chart = CHART
    release.deploy(release.use_tls("*.lograft-nodes") | {"image.tag": "rig"})
    load.check("upgrade the chart")
    members = json.loads(release.eventually("GET", "/v1/members"))["members"]
    assert all(release.namespace in member["peer_urls"][0] for member in members)
    assert "lograft-state" in release.kubectl("get", "configmaps")
    if not isinstance(release, RenderedRelease):
        assert "Succeeded" in release.helm("test", "lograft")

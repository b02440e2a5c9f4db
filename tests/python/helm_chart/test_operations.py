"""Installing, restarting, upgrading and scaling."""

import json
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


def test_lowering_replicas_below_the_quorum_needs_the_command_that_the_refusal_names(release):
    load = Load(release.deploy())
    refusal = release.refusal({"replicas": 1})
    load.check("refuse")
    assert len(release.pods()) == release.voters() == 3

    release.exec(*refusal.split("/lograft ")[1].split())
    release.deploy({"replicas": 1})
    load.check("lower the replicas")


def test_a_change_fails_if_the_members_cannot_follow(release):
    release.deploy({"replicas": 1})
    release.kubectl("create", "quota", "one-volume", "--hard=persistentvolumeclaims=1")
    assert "the voters are lograft-0." in release.refusal({"replicas": 3, "membersTimeout": "20s"}, hook="verify")
    release.deploy()
    assert len(json.loads(release.eventually("GET", "/v1/members"))["members"]) == 1


def test_an_upgrade_that_kubernetes_rejects_changes_no_member(release):
    release.deploy({"replicas": 1})
    with pytest.raises(subprocess.CalledProcessError):
        release.apply({"replicas": 3, "resources.requests.cpu": "invalid"})
    release.wait_for_jobs()
    assert len(json.loads(release.eventually("GET", "/v1/members"))["members"]) == 1

    release.deploy({"resources.requests.cpu": "20m"})
    assert release.voters() == 3


def test_the_volumes_grow_without_a_restart(release):
    runs = release.deploy({"replicas": 1}).runs()
    assert "grow-the-volumes" in release.refusal({"storage.size": "20Gi"})
    release.kubectl("delete", "statefulset", "lograft", "--cascade=orphan")
    assert release.deploy({"storage.size": "20Gi"}).runs() == runs


def test_a_release_starts_over_once_its_claims_are_deleted(release):
    release.deploy({"replicas": 1}).eventually("PUT", "/v1/kv/old", "")
    release.start_over()
    release.deploy({"replicas": 3}).eventually("PUT", "/v1/kv/new", "")
    assert release.request("GET", "/v1/kv/old")[0] == 404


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
    del release.values["auth.allowAnonymous"]
    release.apply(release.use_tls() | {"image.tag": "previous"})
    release.wait_until_settled()
    load = Load(release)

    release.chart = CHART
    release.deploy({"image.tag": "rig", "auth.allowAnonymous": "true"})
    load.check("upgrade the chart")
    assert "lograft-state" in release.kubectl("get", "configmaps")
    if not isinstance(release, RenderedRelease):
        assert "Succeeded" in release.helm("test", "lograft")

"""Backups, lost volumes and a lost quorum."""

from .load import Load
from .release import is_ready

NO_DATA = "All data directories are lost"


def test_a_release_starts_from_a_backup_and_the_value_does_no_harm_later(new_release):
    old = new_release()
    before = Load(old.deploy(old.use_backup()))
    before.stop()
    old.wait_for_backup()
    old.uninstall()

    new = new_release()
    values = new.use_backup()
    new.deploy(values | {"restore.url": values["backup.url"]})
    before.check("restore", new)

    after = Load(new)
    new.lose_volumes(1)
    new.wait_until_settled()
    assert new.voters() == 3
    new.kubectl("delete", "pods", "--all")
    new.wait_until_settled()
    after.check("lose a volume, and delete all pods")


def test_pods_without_any_volume_wait_until_an_operator_restores_them(release):
    values = release.use_tls() | release.use_token() | release.use_backup()
    load = Load(release.deploy(values))
    load.stop()
    release.wait_for_backup()

    release.lose_volumes(0, 1, 2)
    for pod in range(3):
        release.wait_for_log(pod, NO_DATA)

    # The upgrade is not blocked, and does not restore by itself.
    release.apply({"restore.url": values["backup.url"]})
    release.kubectl("delete", "pods", "--selector=app.kubernetes.io/component=node")
    for pod in range(3):
        release.wait_for_log(pod, NO_DATA)
    assert not any(map(is_ready, release.pods()))

    release.start_over()
    release.deploy()
    load.check("restore")

    later = Load(release)
    later.stop()
    series = release.wait_for_backup()
    release.start_over()
    release.deploy({"restore.series": series})
    later.check("restore the restored cluster")


def test_an_installation_on_volumes_without_a_quorum_fails(release):
    release.deploy()
    release.uninstall()
    assert "raise `replicas`" in release.refusal({"replicas": 1, "membersTimeout": "25s"}, hook="verify")
    release.deploy()
    assert release.voters() == 3


def test_a_survivor_recovers_a_lost_quorum(release):
    load = Load(release.deploy(release.use_tls() | release.use_token()))
    load.stop()
    load.check("before")
    release.lose_volumes(0, 1)
    release.wait_for_log(0, "no quorum")

    release.deploy({"recoverFrom": "lograft-2"})
    release.kubectl("delete", "pvc", "data-lograft-0", "data-lograft-1")
    release.deploy({"recoverFrom": ""})
    assert release.voters() == 3
    load.check("recover")

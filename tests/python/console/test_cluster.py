"""The view Cluster."""

import subprocess
import time

from .waiting import until


def test_move_leader(page, cluster):
    target = cluster.follower()
    page.open("cluster")
    page.press("Move leader…")
    page.find("dialog select").send_keys(target)
    page.press("Move leader")
    page.wait_for_text("#toasts", f"{target} is now the leader")
    assert cluster.leader() == target
    page.wait_for_text(f"#member-list [data-key={target}]", "Leader")


def test_member_cards_show_priorities(page, cluster):
    name = cluster.follower()
    page.open()
    page.wait_for_text("#members", name)
    assert "priority" not in page.text("#members")
    cluster.run("member", "update", name, "--priority", "0")
    try:
        page.wait_for_text(f"#members [data-key={name}]", "Leader priority: 0")
        page.wait_for_text(f"#members [data-key={cluster.leader()}]", "Leader priority: 1")
    finally:
        cluster.run("member", "update", name, "--priority", "1")


def test_backup_is_valid(page, cluster):
    page.open("cluster")
    page.press("Download backup")
    subprocess.run([cluster.lograft, "verify", page.downloaded("lograft-*.db")], check=True, capture_output=True)


def test_membership_commands(page, cluster):
    page.open("cluster")
    page.press("Add member…")
    page.wait_for_text("dialog .command", "lograft member add n4 http://HOST:2380 --endpoints http://127.0.0.1:")
    page.type("dialog input", "it's; new")
    page.wait_for_text("dialog .command", r"member add 'it'\''s; new' http")
    page.type("dialog input", "n4")
    page.review("cluster-add")
    page.press("Close")
    page.press("Replace n2")
    page.wait_for_text("dialog .command", "lograft member replace n2")
    page.click("dialog .command button")
    page.wait_for_text("#toasts", "Copied")


def test_certificate_expiry(page, cluster):
    page.open("cluster")
    response = cluster.http("GET", "/v1/cluster")
    for node, days in zip(response["nodes"], (200.5, 10.5, -3.5)):
        node["status"]["ports"][0] |= {"tls": True, "certificate_expires": int(time.time() + days * 86400)}
    with page.answering("/v1/cluster", response):
        page.wait_for_text("[data-key=n1]", "Expires in 200 days")
        page.wait_for_text("[data-key=n2] .warning", "in 10 days")
        page.wait_for_text("[data-key=n3] .error", "3 days ago")


def test_observer_sees_quotas_but_no_actions(page, cluster):
    token = cluster.add_user("monitoring", "--observer", "--max-leases", "7")
    with cluster.auth():
        page.open("cluster", token=token)
        page.wait_for_text("#quotas", "0 of 7")
        page.wait_for_text("#member-list", "Leader")
        assert page.texts("#nav a") == ["Overview", "Traffic", "Cluster"]
        assert not page.all("#view button, #access")


def test_look(page, cluster):
    cluster.add_user("deploy", "--read", "", "--write", "config/", "--write", "flags/", "--max-bytes", "16KiB")
    cluster.add_user("billing", "--read", "tenants/", "--write", "tenants/", "--max-keys", "280", "--max-leases", "50")
    with cluster.auth() as token:
        page.open("cluster", token=token)
        page.wait_for_text("#access", "Read and write tenants/")
        page.wait_for_text("#quotas", "240 of 280")
        page.wait_for_text("#summary", "1 member")
        page.picture("cluster")
        page.review("cluster")
        with cluster.hanging(cluster.follower()):
            page.wait_for_text("#member-list", "Unreachable")
            page.review("cluster-degraded")
        until("recovery", lambda: "Unreachable" not in page.text("#member-list"))


def test_an_operator_manages_roles_users_and_tokens(page, cluster):
    cluster.run("role", "set", "shop", "--read-range", "a", "c", "--write", "shop/", "--max-keys", "9")
    named = lambda kind, name: [one for one in cluster.http("GET", "/v1/auth")[kind] if one["name"] == name]
    with cluster.auth() as token:
        [before] = named("roles", "shop")
        page.open("cluster", token=token)
        page.press("New role…")
        page.type("[name=name]", "shop")
        page.press("Save")
        page.wait_for_text("dialog", "exists already")
        page.press("Cancel")
        page.press("Edit the role shop")
        page.click(".check", "observer")
        page.review("access-role")
        page.press("Save")
        until("the role", lambda: named("roles", "shop") == [before | {"observer": True}])

        page.press("New user…")
        page.type("[name=name]", "carol")
        page.click(".check", "shop")
        page.type("dialog [type=password]", "sesame")
        page.review("access-user")
        page.press("Save")
        page.press("New token for carol")
        page.press("Create")
        assert cluster.http("GET", "/v1/whoami", token=page.find("dialog code").text)["user"] == "carol"
        assert cluster.http("POST", "/v1/login", {"user": "carol", "password": "sesame"})["token"]
        page.press("Close")
        page.press(f"Revoke the token {named('users', 'carol')[0]['tokens'][0][:12]}")
        page.press("Revoke")
        until("no token", lambda: not named("users", "carol")[0]["tokens"])
        for kind, name in (("user", "carol"), ("role", "shop")):
            page.press(f"Remove the {kind} {name}")
            page.press("Remove")
            until("the removal", lambda: not named(f"{kind}s", name))

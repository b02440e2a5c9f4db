"""TLS and authentication."""

import ssl
import threading

from ..sandbox import wait_for
from .load import Load


def test_a_renewed_certificate_needs_no_restart(release):
    load = Load(release.deploy(release.use_tls()))

    def served():
        return {ssl.get_server_certificate((release.pod_host(pod), 2379), timeout=5) for pod in range(3)}

    old = served()
    runs = release.runs()
    release.use_tls()
    wait_for("every pod to serve the new certificate", lambda: not served() & old, pause_s=1)
    assert release.runs() == runs
    load.check("renew")


def test_tls_and_authentication_can_be_turned_on_later(release):
    load = Load(release.deploy())
    load.stop()
    release.deploy(release.use_tls())
    load.check("turn TLS on")
    assert "TLS cannot be turned off" in release.refusal({"tls.secretName": ""})

    release.deploy(release.use_token())
    load.check("turn authentication on")
    release.token = None
    assert release.request("GET", "/v1/kv/ready")[0] == 401


def test_no_request_is_served_without_the_token(release):
    values = release.use_tls() | release.use_token() | {"auth.allowAnonymous": "false"}
    token = release.token
    release.token = None
    statuses = set()
    stopping = threading.Event()

    def intrude():
        while not stopping.wait(0.02):
            # The pods' own names resolve before they are ready.
            statuses.add(release.request("PUT", "/v1/kv/intruder", "", host=release.pod_host(0))[0])

    release.sandbox.callback(stopping.set)
    threading.Thread(target=intrude).start()
    release.deploy(values)
    wait_for("a denial", lambda: 401 in statuses)
    stopping.set()
    assert 200 not in statuses

    release.token = token
    assert release.request("GET", "/v1/kv/intruder")[0] == 404


def test_scaling_works_with_client_certificates_and_a_new_token(release):
    release.deploy(release.use_tls() | release.use_client_certificate() | release.use_token() | {"replicas": 1})
    release.deploy(release.use_token("second-token"))
    release.deploy({"replicas": 3})
    assert release.voters() == 3
    assert release.exec("token", "list").count("root") == 2

    release.tls = ssl.create_default_context(cafile=release.directory / "certs/ca.crt")
    assert release.request("GET", "/v1/members")[0] == 0

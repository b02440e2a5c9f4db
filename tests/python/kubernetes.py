"""A real kube-apiserver."""

import http.client
import json
import urllib.error
import urllib.parse
import urllib.request

from .sandbox import Failure, request, run, unverified_tls, wait_for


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

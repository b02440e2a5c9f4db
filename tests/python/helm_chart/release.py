"""A release of the chart, and ways to use and disturb it."""

import http.client
import json
import re
import secrets
import ssl
import subprocess

import pytest

from ..sandbox import REPO, STEP_LIMIT_S, Failure, run, wait_for

CHART = REPO / "deploy/helm"
LABELS = "app.kubernetes.io/name=lograft,app.kubernetes.io/instance=lograft"
S3_URL = "http://10.244.0.1:8333"


class Release:
    """The release `lograft`, deployed by Helm into a namespace that enforces the restricted pod security standard."""

    def __init__(self, sandbox):
        self.sandbox = sandbox
        self.directory = sandbox.directory
        self.namespace = f"test-{secrets.token_hex(3)}"
        self.host = f"lograft.{self.namespace}.svc"
        self.values = {"image.tag": "rig", "resources.requests.cpu": "20m", "auth.allowAnonymous": "true"}
        self.chart = CHART

        # How `request` connects.
        self.tls = None
        self.token = None

        self.kubectl("create", "namespace", self.namespace)
        self.kubectl("label", "namespace", self.namespace, "pod-security.kubernetes.io/enforce=restricted")

    # Deploying

    def kubectl(self, *arguments, stdin=""):
        return run("kubectl", "--namespace", self.namespace, *arguments, stdin=stdin)

    def helm(self, *arguments):
        return run("helm", "--namespace", self.namespace, *arguments)

    def chart_arguments(self):
        return ["lograft", self.chart, *(f"--set={name}={value}" for name, value in self.values.items())]

    def apply(self, values=(), hook_timeout_s=STEP_LIMIT_S):
        """Changes values, and waits only for the hooks."""
        self.values.update(values)
        self.helm("upgrade", "--install", *self.chart_arguments(), f"--timeout={hook_timeout_s}s")

    def deploy(self, values=()):
        """Changes values, and waits until the pods and the Job have followed."""
        self.apply(values)
        self.wait_until_settled()
        self.wait_for_jobs()
        return self

    def refusal(self, values, hook="check"):
        """Tries values that a hook must fail on, and returns that hook's log. The values do not stay."""
        before = dict(self.values)
        with pytest.raises(subprocess.CalledProcessError):
            self.apply(values)
        self.values = before
        return self.kubectl("logs", f"job/lograft-{hook}-members")

    def start_over(self):
        """Deletes all data, as the guide does."""
        self.uninstall()
        self.kubectl("delete", "pvc", f"--selector={LABELS}")

    def uninstall(self):
        """Keeps the volumes."""
        self.helm("uninstall", "lograft")
        wait_for("the pods to end", lambda: not self.pods())

    # Observing

    def pods(self):
        """The pods of the StatefulSet, whichever chart has made it."""
        return json.loads(self.kubectl("get", "pods", "--selector=controller-revision-hash", "--output=json"))["items"]

    def runs(self):
        """Identifies the current process of each pod."""
        return {pod["metadata"]["name"]: pod["status"]["containerStatuses"][0]["containerID"] for pod in self.pods()}

    def is_settled(self):
        """Whether exactly the wanted pods exist, and each is ready and has the newest template."""
        group = json.loads(self.kubectl("get", "statefulset", "lograft", "--output=json"))
        pods = self.pods()

        def is_current(pod):
            revision = pod["metadata"]["labels"]["controller-revision-hash"]
            return revision == group["status"].get("updateRevision") and is_ready(pod)

        is_observed = group["status"].get("observedGeneration") == group["metadata"]["generation"]
        return is_observed and len(pods) == group["spec"]["replicas"] and all(map(is_current, pods))

    def wait_until_settled(self):
        wait_for("the pods to be ready", self.is_settled, limit_s=300, pause_s=2)

    def wait_for_jobs(self):
        selector = f"--selector={LABELS},app.kubernetes.io/component in (members,recover)"
        self.kubectl("wait", "job", selector, "--for=condition=Complete", "--timeout=115s")

    def wait_for_log(self, pod, text):
        def has_logged():
            return text in self.kubectl("logs", f"lograft-{pod}", "--container=lograft")

        wait_for(f"lograft-{pod} to log {text!r}", has_logged, pause_s=1)

    def describe(self):
        logs = ["logs", "--all-containers", "--prefix", "--ignore-errors", "--tail=60", "--selector=!unused"]
        command = ["kubectl", "--namespace", self.namespace, *logs]
        return self.kubectl("get", "pods") + "\n" + subprocess.run(command, capture_output=True, text=True).stdout

    def request(self, method, path, body=None, host=None):
        """Sends one request, by default through the Service. The status is 0 if there is no response."""
        if self.tls:
            connection = http.client.HTTPSConnection(host or self.host, 2379, timeout=5, context=self.tls)
        else:
            connection = http.client.HTTPConnection(host or self.host, 2379, timeout=5)
        try:
            connection.request(method, path, body, {"Authorization": f"Bearer {self.token}"} if self.token else {})
            response = connection.getresponse()
            return response.status, response.read().decode()
        except (OSError, http.client.HTTPException) as error:
            return 0, str(error)
        finally:
            connection.close()

    def eventually(self, method, path, body=None):
        """Repeats a request until it succeeds, and returns the response's body."""

        def attempt():
            status, text = self.request(method, path, body)
            if status != 200:
                raise OSError(f"{status} {text}")
            return text

        return wait_for(f"{method} {path}", attempt)

    def pod_host(self, pod):
        return f"lograft-{pod}.lograft-nodes.{self.namespace}.svc"

    def voters(self):
        members = json.loads(self.eventually("GET", "/v1/members"))["members"]
        return len([member for member in members if not member.get("learner")])

    def exec(self, *arguments):
        return self.kubectl("exec", "lograft-0", "--container=lograft", "--", "/lograft", *arguments)

    # Disturbing

    def lose_volumes(self, *pods):
        self.kubectl("delete", "pvc", "--wait=false", *(f"data-lograft-{pod}" for pod in pods))
        self.kubectl("delete", "pod", *(f"lograft-{pod}" for pod in pods))

    def evict(self, pod):
        """Returns whether the eviction was allowed."""
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": f"lograft-{pod}"}}
        path = f"/api/v1/namespaces/{self.namespace}/pods/lograft-{pod}/eviction"
        command = ["kubectl", "create", "--raw", path, "--filename=-"]
        return subprocess.run(command, input=json.dumps(eviction), capture_output=True, text=True).returncode == 0

    # Secrets. Each method returns the values that use its secret.

    def put_secret(self, name, *sources):
        manifest = self.kubectl("create", "secret", "generic", name, *sources, "--dry-run=client", "--output=json")
        self.kubectl("apply", "--filename=-", stdin=manifest)

    def issue(self, secret, kind, name, *arguments):
        """Creates or renews a secret as cert-manager writes it. Each secret has its own CA."""
        directory = self.directory / secret
        if not directory.exists():
            run("lograft", "cert", "ca", "--dir", directory)
        run("lograft", "cert", kind, name, "--dir", directory, *arguments)
        files = {"ca.crt": "ca.crt", "tls.crt": f"{name}.crt", "tls.key": f"{name}.key"}
        self.put_secret(secret, *(f"--from-file={key}={directory / file}" for key, file in files.items()))
        return directory

    def use_tls(self, *more_hosts):
        hosts = ",".join([self.host, f"*.lograft-nodes.{self.namespace}.svc", *more_hosts])
        directory = self.issue("certs", "node", "lograft", "--host", hosts)
        self.tls = ssl.create_default_context(cafile=directory / "ca.crt")
        return {"tls.secretName": "certs"}

    def use_client_certificate(self):
        directory = self.issue("clients", "client", "root")
        self.tls.load_cert_chain(directory / "root.crt", directory / "root.key")
        return {"tls.clientSecretName": "clients"}

    def use_token(self, secret="token"):
        self.token = run("lograft", "token", "generate")
        self.put_secret(secret, f"--from-literal=token={self.token}")
        return {"auth.secretName": secret}

    def use_backup(self):
        """The releases of one test share an encrypted backup."""
        key = self.directory / "backup.key"
        if not key.exists():
            run("lograft", "backup-key", key)
        self.put_secret("backup-key", f"--from-file=key={key}")
        variables = [f"ENDPOINT_URL={S3_URL}", "ACCESS_KEY_ID=test", "SECRET_ACCESS_KEY=secret"]
        self.put_secret("s3", *(f"--from-literal=AWS_{variable}" for variable in variables))
        url = f"s3://backups/{self.directory.name}"
        return {"backup.url": url, "backup.secretName": "s3", "backup.keySecretName": "backup-key"}

    def wait_for_backup(self):
        """Waits until the backup has every write so far, and returns the name of this cluster's series."""
        revision = int(json.loads(self.eventually("PUT", "/v1/kv/backup-marker", ""))["header"]["revision"])

        def find_series():
            for series in json.loads(self.exec("backups", self.values["backup.url"], "--write-out=json")):
                if any(int(found) >= revision for found in re.findall(r'revision": "?(\d+)', json.dumps(series))):
                    return series["series"]
            return None

        return wait_for("the backup to catch up", find_series, pause_s=1)


class RenderedRelease(Release):
    """A release as Argo CD deploys it: rendered without access to the cluster, with the hooks at every sync."""

    def apply(self, values=(), hook_timeout_s=STEP_LIMIT_S):
        self.values.update(values)
        documents = self.helm("template", *self.chart_arguments()).split("\n---\n")
        self.run_hooks(documents, "pre", hook_timeout_s)
        plain = "\n---\n".join(document for document in documents if "helm.sh/hook" not in document)
        prune = ["--prune", "--applyset=synced", "--filename=-"]
        run("env", "KUBECTL_APPLYSET=true", "kubectl", "--namespace", self.namespace, "apply", *prune, stdin=plain)
        # Argo CD runs these hooks once the application is healthy. Running them at once is the harder case.
        self.run_hooks(documents, "post", hook_timeout_s)

    def run_hooks(self, documents, phase, timeout_s):
        hooks = [document for document in documents if f"helm.sh/hook: {phase}-" in document]
        for hook in sorted(hooks, key=weight):
            self.kubectl("replace", "--force", "--filename=-", stdin=hook)
            if "kind: Job" in hook:
                wait = ["wait", "--filename=-"]
                # A Job gets its first condition when it succeeds or fails.
                self.kubectl(*wait, "--for=jsonpath={.status.conditions[0]}", f"--timeout={timeout_s}s", stdin=hook)
                self.kubectl(*wait, "--for=jsonpath={.status.succeeded}=1", "--timeout=3s", stdin=hook)

    def uninstall(self):
        self.kubectl("delete", "statefulsets,services,jobs", "--all")
        wait_for("the pods to end", lambda: not self.pods())


def weight(hook):
    match = re.search(r'helm.sh/hook-weight: "(-?\d+)"', hook)
    if not match:
        raise Failure(f"a hook has no weight:\n{hook}")
    return int(match[1])


def is_ready(pod):
    statuses = pod["status"].get("containerStatuses", [{}])
    return "deletionTimestamp" not in pod["metadata"] and statuses[0].get("ready", False)

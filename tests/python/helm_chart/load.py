"""A write load whose results are checked."""

import json
import secrets
import threading

from ..sandbox import expect, wait_for


class Load:
    """Writes up to ten new keys a second through the Service, and never retries. It ends with the test."""

    def __init__(self, release):
        self.release = release
        self.prefix = f"load-{secrets.token_hex(2)}/"
        self.acknowledged = []
        self.errors = []
        self.stopping = threading.Event()
        self.thread = threading.Thread(target=self.write)

        release.eventually("PUT", "/v1/kv/ready", "")
        self.thread.start()
        release.sandbox.callback(self.stop)
        wait_for("the first writes", lambda: len(self.acknowledged) >= 5)

    def write(self):
        while not self.stopping.wait(0.1):
            key = f"{self.prefix}{len(self.acknowledged) + len(self.errors):06}"
            status, text = self.release.request("PUT", f"/v1/kv/{key}", key)
            if status == 200:
                self.acknowledged.append(key)
            else:
                self.errors.append(f"{status} {text.strip()}")

    def stop(self):
        self.stopping.set()
        self.thread.join()

    def check(self, step, release=None):
        """Checks that every acknowledged write is stored."""
        missing = set(self.acknowledged)
        last = self.prefix
        while last:
            path = f"/v1/kv?prefix={self.prefix}&start_after={last}"
            page = json.loads((release or self.release).eventually("GET", path))
            missing -= {kv["key"] for kv in page.get("kvs", []) if kv["value"] == kv["key"]}
            last = page.get("more") and page["kvs"][-1]["key"]
        expect(f"{step}: the lost writes", len(missing), 0)

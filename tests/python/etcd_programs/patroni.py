"""A real Patroni."""

import json
import os
import shutil
import subprocess
from pathlib import Path

from ..sandbox import request, run, wait_for


class PatroniMember:
    """Patroni with its PostgreSQL server."""

    def __init__(self, sandbox, name, tools, **etcd3):
        self.sandbox, self.name, self.port = sandbox, name, sandbox.port()
        self.api = f"127.0.0.1:{sandbox.port()}"
        self.bin = max(Path("/usr/lib/postgresql").glob("*/bin/initdb")).parent
        self.home = sandbox.directory / name
        self.home.mkdir()
        # PostgreSQL refuses to run as root, and another user may be unable to read the tools directory.
        self.user = {"user": "postgres", "group": "postgres", "extra_groups": []} if os.geteuid() == 0 else {}
        if self.user:
            shutil.chown(self.home, "postgres")
        shutil.copytree(tools / "patroni", self.home / "python", symlinks=True)
        self.python, self.config = self.home / "python/bin/python3", self.home / "patroni.yml"
        sandbox.callback(self.stop_postgres)
        self.start(etcd3)

    def start(self, etcd3):
        address = f"127.0.0.1:{self.port}"
        self.config.write_text(json.dumps({
            "scope": "test",
            "name": self.name,
            "etcd3": etcd3,
            "restapi": {"listen": self.api, "connect_address": self.api},
            "bootstrap": {"dcs": {"loop_wait": 2}, "initdb": ["no-sync", {"auth": "trust"}, {"locale": "C"}]},
            "postgresql": {
                "listen": address,
                "connect_address": address,
                "bin_dir": str(self.bin),
                "data_dir": str(self.home / "data"),
                "pgpass": str(self.home / "pgpass"),
                "authentication": {"superuser": {"username": "postgres"}, "replication": {"username": "replicator"}},
                "parameters": {"unix_socket_directories": ""},
                "basebackup": [{"checkpoint": "fast"}, "no-sync"],
            },
        }))
        self.process = self.sandbox.start(self.name, self.python, "-m", "patroni", self.config, **self.user)

    def stop_postgres(self):
        """PostgreSQL outlives a Patroni that had to be killed."""
        command = [self.bin / "pg_ctl", "stop", "--mode=immediate", "--pgdata", self.home / "data"]
        subprocess.run(command, capture_output=True, cwd=self.home, check=False, **self.user)

    def wait_for_role(self, role):
        wait_for(f"{self.name} to be the {role}", lambda: request(f"http://{self.api}/{role}").status == 200)

    def patronictl(self, *arguments):
        return run(self.python, "-c", "from patroni.ctl import ctl; ctl()", "-c", self.config, *arguments)

    def sql(self, statement):
        return run(self.bin / "psql", "-XAt", f"postgresql://postgres@127.0.0.1:{self.port}", "-c", statement)

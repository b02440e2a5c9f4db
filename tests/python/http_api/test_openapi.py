"""Requests that schemathesis generates from the OpenAPI description."""

import json
import os
import shutil
import subprocess
from pathlib import Path

import pytest

from ..cluster import Cluster
from ..sandbox import STEP_LIMIT_S, expect


@pytest.mark.tools("schemathesis")
def test_openapi(sandbox, lograft, tools):
    # With one node, no generated request can remove a member that the others need.
    cluster = Cluster(sandbox, lograft, {"n1": "127.0.0.1"}).start().wait_until_ready()
    cluster.set("0", "v")
    description = cluster.http("GET", "/v1/openapi.json")
    # The description allows future fields, but today's responses must have no undescribed ones.
    for schema in description["components"]["schemas"].values():
        if "properties" in schema:
            schema["additionalProperties"] = False
    # Almost any generated cluster id would get status 503, and keep the request from its handler.
    for operation in (operation for path in description["paths"].values() for operation in path.values()):
        operation["parameters"] = [one for one in operation["parameters"] if one["name"] != "lograft-cluster-id"]
    (sandbox.directory / "openapi.json").write_text(json.dumps(description))
    command = [
        tools / "schemathesis/bin/schemathesis", "run", "openapi.json", f"--url={cluster.urls['n1']}", "--checks=all",
        "--max-examples=25", "--no-shrink", "--generation-database=none", f"--request-timeout={STEP_LIMIT_S}",
        # These measure how fast data is generated, which depends on the machine's load.
        "--suppress-health-check=too_slow,filter_too_much",
        # Validity also depends on the store's state and on combinations of fields, which no schema expresses.
        "--exclude-checks=positive_data_acceptance",
        # A watch never ends. test_proxies.py covers it.
        "--exclude-operation-id=watch",
    ]
    hooks = shutil.copy(Path(__file__).with_name("schemathesis_hooks.py"), sandbox.directory)
    result = subprocess.run(command, cwd=sandbox.directory, env={**os.environ, "SCHEMATHESIS_HOOKS": hooks})
    expect("schemathesis's exit code", result.returncode, 0)

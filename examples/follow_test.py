#!/usr/bin/env python3
"""Checks follow.py against a node that restarts. Needs `lograft` on the PATH."""

import logging
import signal
import socket
import subprocess
import tempfile

import etcd3gw
from follow import follow

logging.disable(logging.WARNING)
signal.signal(signal.SIGALRM, signal.default_int_handler)
signal.alarm(60)

with tempfile.TemporaryDirectory() as data, socket.socket() as reserved:
    reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    reserved.bind(("", 0))
    port = reserved.getsockname()[1]
    serve = ["lograft", "serve", f"--listen-client-urls=http://127.0.0.1:{port}"]
    serve.append("--listen-peer-urls=http://127.0.0.1:0")
    client = etcd3gw.client("127.0.0.1", port, timeout=5, api_path="/v3/")
    configs = follow(client, "app/")
    for stop in signal.SIGTERM, signal.SIGKILL, signal.SIGTERM:
        with subprocess.Popen(serve, cwd=data, stderr=subprocess.PIPE, text=True) as node:
            try:
                next(line for line in node.stderr if "listening" in line)
                for value in b"without a watch", b"with a watch":
                    client.put("app/changed", value)
                    assert next(configs) == {b"app/changed": value}
            finally:
                node.send_signal(stop)
                node.communicate()
print("the watch resumes after a restart and after a crash")

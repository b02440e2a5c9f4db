"""nginx in front of the nodes: for the console under a sub-path, and for serving its files from a directory."""

import socket
import urllib.request

from .waiting import TIMEOUT, until

SUB_PATH = "/tools/lograft"

CONFIGURATION = """
daemon off;
master_process off;
pid nginx.pid;
events {{}}
http {{
    types {{ text/html html; text/css css; text/javascript js; }}
    access_log off;
    client_max_body_size 0;
    client_body_temp_path body;
    proxy_temp_path proxy;
    fastcgi_temp_path fastcgi;
    scgi_temp_path scgi;
    uwsgi_temp_path uwsgi;
    proxy_http_version 1.1;
    proxy_buffering off;
    proxy_set_header Host $http_host;
    {servers}
}}
"""


class Proxy:
    """Listens on one port for each node, and on a fourth that serves n1 only below SUB_PATH."""

    def __init__(self, cluster, ui):
        self.sandbox = cluster.sandbox
        self.nodes = cluster.ports
        self.directory = cluster.directory / "nginx"
        self.ports = {name: self.sandbox.port() for name in self.nodes}
        self.sub_path_port = self.sandbox.port()
        self.ui = ui

    def console_url(self, node):
        """The browser talks directly to the node, unless the files come from a directory."""
        return f"http://127.0.0.1:{(self.ports if self.ui else self.nodes)[node]}/ui/"

    def sub_path_url(self):
        return f"http://127.0.0.1:{self.sub_path_port}{SUB_PATH}/"

    def server(self, port, node, path=""):
        upstream = f"http://127.0.0.1:{self.nodes[node]}"
        locations = f"location {path}/ {{ proxy_pass {upstream}{'/' if path else ''}; }}"
        if self.ui:
            with urllib.request.urlopen(f"{upstream}/ui/", timeout=TIMEOUT) as response:
                policy = response.headers["content-security-policy"]
            headers = f'add_header Content-Security-Policy "{policy}"; add_header Cache-Control no-cache;'
            locations += f' location {path}/ui/ {{ alias "{self.ui.resolve()}/"; {headers} }}'
        return f"server {{ listen 127.0.0.1:{port}; {locations} }}"

    def start(self, nginx):
        servers = [self.server(port, node) for node, port in self.ports.items()]
        servers.append(self.server(self.sub_path_port, "n1", SUB_PATH))
        self.directory.mkdir()
        (self.directory / "nginx.conf").write_text(CONFIGURATION.format(servers="\n    ".join(servers)))
        self.process = self.sandbox.start("nginx", nginx, "-p", self.directory, "-c", "nginx.conf", "-e", "error.log")
        until("nginx", self.is_listening)
        return self

    def is_listening(self):
        assert self.process.poll() is None, (self.directory / "error.log").read_text()
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", self.sub_path_port)) == 0

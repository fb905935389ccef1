"""Three nodes with mutual TLS whose peers connect through nginx, configured as in docs/operate/peers.md."""

import os
import re
import shutil
import socket
import subprocess
from pathlib import Path

from tests.harness.bench.processes import Cluster, free_port
from tests.security.authorities import Authority
from tests.waiting import until

NGINX = shutil.which("nginx", path=f"{os.environ.get('PATH', '')}{os.pathsep}/usr/sbin")
PAGE = Path(__file__).parents[3] / "docs/operate/peers.md"
SCHEMES = ("http", "https", "grpc", "grpcs")


class Nginx:
    """nginx with one ``server`` block that listens on ``port``; all else is its default."""

    def __init__(self, folder, server, port):
        self.folder, self.port = folder, port
        kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
        paths = " ".join(f"{kind}_temp_path {folder}/{kind};" for kind in kinds)
        # One process, so that it can use the test's private folder.
        (folder / "nginx.conf").write_text(
            f"daemon off; master_process off; pid {folder}/pid; events {{}}\n"
            f"http {{ access_log {folder}/access.log; {paths}\n{server} }}"
        )

    def start(self):
        """Start it, and wait until it listens."""
        assert NGINX, "nginx is not installed: apt install nginx-light"
        folder = self.folder
        command = [NGINX, "-p", folder, "-c", folder / "nginx.conf", "-e", folder / "error.log"]
        self._process = subprocess.Popen(command, stdin=subprocess.DEVNULL)
        try:
            until(self._listens)
        except BaseException:
            self.kill()
            raise

    def _listens(self):
        assert self._process.poll() is None, (self.folder / "error.log").read_text()
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", self.port)) == 0

    def kill(self):
        """Kill -9."""
        self._process.kill()
        self._process.wait()

    def __enter__(self):
        self.start()
        return self

    def __exit__(self, *_):
        self.kill()


class PeerProxy(Nginx):
    """The guide's proxy for three ``upstreams``. Its certificate is not from the cluster's authority."""

    def __init__(self, folder, scheme, upstreams):
        port = free_port()
        files = Authority.create(folder / "public").files("edge", ["127.0.0.1"])
        self.authority = str(files.ca)
        self.urls = [f"{scheme}://127.0.0.1:{port}/peers/n{n}" for n in (1, 2, 3)]
        websocket, grpc = re.findall(r"```nginx\n(.*?)```", PAGE.read_text(), re.DOTALL)
        server = grpc if scheme.startswith("grpc") else websocket
        server = server.replace("443 ssl", f"127.0.0.1:{port}{' ssl' * scheme.endswith('s')}")
        server = server.replace("/etc/ssl/edge", str(Path(files.ca).parent))
        server = re.sub(r"10\.0\.0\.(\d):7400", lambda found: upstreams[int(found[1]) - 1], server)
        super().__init__(folder, server, port)


class ProxiedCluster(Cluster):
    """With the scheme ``tcp``, the nodes have the same certificates but bypass the proxy."""

    def __init__(self, folder, scheme, **options):
        super().__init__(folder, **options)
        direct = [member.listen for member in self.members]
        self.proxy = PeerProxy(folder, scheme, direct)
        addresses = direct if scheme == "tcp" else self.proxy.urls
        authority = Authority.create(folder / "certs")
        for index, member in enumerate(self.members):
            files = authority.files(f"n{member.number}", ["127.0.0.1"])
            member.join = (addresses[index - 1],) if index else ()
            member.environment = member.environment | {
                "RAFTORAL_ADVERTISE": addresses[index],
                "RAFTORAL_TLS": str(Path(files.ca).parent),
                "SSL_CERT_FILE": self.proxy.authority,
            }

    def __enter__(self):
        self.proxy.start()
        return super().__enter__()

    def __exit__(self, *error):
        self.proxy.kill()
        super().__exit__(*error)

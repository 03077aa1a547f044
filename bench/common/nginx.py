"""Runs nginx with the shipped configuration, adapted to local addresses and paths."""

from __future__ import annotations

import re
import resource
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

from bench.common.processes import require
from bench.common.results import BenchError
from bench.rig.environment import ROOT
from bench.rig.process import Process
from kvstore.cli.certs.authority import issue, new_authority

_CONFIG_DIRECTORY = ROOT / "deploy/nginx"
_PORTS = {"pages": 8000, "users": 8001, "orders": 8002}
_TEMP_PATHS = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")


@contextmanager
def run_nginx(directory: Path, port: int, upstreams: Mapping[str, int], *, has_tls: bool = False) -> Iterator[Process]:
    """Run nginx as a single process. See `proxy.running` for the arguments. Raises BenchError or ProcessError."""
    site = "".join((_CONFIG_DIRECTORY / name).read_text() for name in ("curves.conf", "services.conf", "shop.conf"))
    changes = {
        **{rf"127\.0\.0\.1:{default}\b": f"127.0.0.1:{upstreams.get(name, 1)}" for name, default in _PORTS.items()},
        r"server \{\s+listen 80 [^}]*\}": "",  # the redirect to https
        r"(?m)^ *listen \[::\].*": "",
        r"listen 443 ssl( http2)?": f"listen 127.0.0.1:{port}{' ssl' if has_tls else ''}",
        r"/etc/nginx/certs": str(directory),
        r"/var/\w+/nginx": str(directory),
    }
    for pattern, replacement in changes.items():
        site, count = re.subn(pattern, replacement, site)
        if not count:
            raise BenchError(f"{_CONFIG_DIRECTORY} no longer contains {pattern!r}. Update bench/common/nginx.py")
    site = site.replace("/etc/nginx/conf.d", str(_CONFIG_DIRECTORY))
    pair = issue(new_authority(), "proxy", ["127.0.0.1"], is_server=True)
    (directory / "proxy.pem").write_bytes(pair.certificate)
    (directory / "proxy.key").write_bytes(pair.key)
    descriptors, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    paths = "".join(f"{name}_temp_path {name}_temp;\n" for name in _TEMP_PATHS)
    (directory / "nginx.conf").write_text(
        "daemon off; master_process off; pid nginx.pid;\n"
        "user root;\n"  # ignored for other users; in a user namespace, the default user cannot own files
        f"events {{ worker_connections {descriptors * 9 // 10}; }}\n"  # leave some descriptors for cached files
        f"http {{\naccess_log off;\n{paths}{site}}}\n"
    )
    command = [require("nginx", "nginx", ["/usr/sbin"]), "-p", str(directory), "-c", "nginx.conf", "-e", "stderr"]
    with Process(directory / "nginx.log", command) as nginx:
        nginx.wait_for_port(port)
        yield nginx

"""The key exchanges that a client can make nginx perform."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

import pytest

from bench.common.nginx import run_nginx
from bench.rig.cluster import free_ports
from bench.rig.patience import PATIENCE_S


def test_only_cheap_curves_are_accepted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    if not (shutil.which("openssl") and (shutil.which("nginx") or shutil.which("nginx", path="/usr/sbin"))):
        pytest.skip("needs nginx and openssl")
    monkeypatch.setenv("OPENSSL_CONF", "/dev/null")  # the system's configuration may restrict the groups too
    [port] = free_ports(1)

    def is_accepted(group: str) -> bool:
        command = ["openssl", "s_client", "-tls1_3", "-groups", group, "-connect", f"127.0.0.1:{port}"]
        return subprocess.run(command, input=b"", capture_output=True, timeout=PATIENCE_S, check=False).returncode == 0

    curves = ["X25519", "P-256"]
    with run_nginx(tmp_path, port, {}, has_tls=True):
        assert [group for group in (*curves, "P-384", "ffdhe8192") if is_accepted(group)] == curves

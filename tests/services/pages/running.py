"""Run the equivalent of `make run` on free ports, together with a Chromium browser."""

from __future__ import annotations

import os
import re
import signal
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from honcho.environ import parse_procfile
from playwright.sync_api import Browser, Page, expect, sync_playwright

from bench.rig.cluster import free_base_port, free_ports
from bench.rig.environment import ROOT
from bench.rig.patience import PATIENCE_S
from bench.rig.process import Process, python
from demo.sandbox import PROVIDERS
from services.shared.private_files import access_key
from tests.support.browser import CHROMIUM_ARGS, WIDE, find_chromium


@dataclass(frozen=True)
class RunningShop:
    """A running shop and a browser. `email` and `password` are the back office credentials that the demo prints."""

    url: str
    email: str
    password: str
    console_url: str
    admin_key: str
    browser: Browser
    audit: Callable[[], subprocess.CompletedProcess[str]]

    def window(self, **options: Any) -> Page:
        """Open a window with its own cookie jar. Pass `storage_state` to copy another window's cookies."""
        settings = {"base_url": self.url, "viewport": WIDE, "locale": "en-GB", "reduced_motion": "reduce", **options}
        context = self.browser.new_context(**settings)
        context.set_default_timeout(PATIENCE_S * 1000)
        return context.new_page()


@contextmanager
def run_shop(path: Path) -> Iterator[RunningShop]:
    """Run the project's Procfile in `path`, wait for the demo to finish, and launch the browser."""
    (path / "Procfile").write_text(_procfile(path))
    process = Process(path / "terminal.txt", python("demo", "--procfile=Procfile"), directory=path).start()
    try:
        process.wait_for_log("Open the shop")
        output = process.log()
        match = re.search(r"sign in as (\S+) with the password (\S+)\n\nOpen the shop.* (\S+)\n\Z", output)
        console = re.search(r"(http\S+) +sign in with the key in", output)
        assert match is not None, output
        assert console is not None, output
        expect.set_options(timeout=PATIENCE_S * 1000)
        with (
            sync_playwright() as playwright,
            playwright.chromium.launch(executable_path=find_chromium(), args=CHROMIUM_ARGS) as browser,
        ):
            admin_key = (path / "data/access/admin").read_text()
            yield RunningShop(match[3], match[1], match[2], console[1], admin_key, browser, partial(_audit, path))
    finally:
        process.stop(signal.SIGINT)


def _audit(path: Path) -> subprocess.CompletedProcess[str]:
    """Audit the running shop, including against its payment provider's records."""
    procfile = (path / "Procfile").read_text()
    nodes = re.findall(r"'kvstore://(\S+)\?", procfile)[0]
    provider = re.findall(r"SANDBOX_PSP_URL=(\S+)", procfile)[0]
    endpoints = f"kvstore://{nodes}?secret_file={path}/data/access/admin"
    command = python("services", "audit", "--endpoints", endpoints, "--provider", PROVIDERS[0])
    environment = {**os.environ, "SANDBOX_PSP_URL": provider}
    return subprocess.run(command, cwd=path, env=environment, capture_output=True, text=True, check=False)


def _procfile(path: Path) -> str:
    """Return the Procfile rewritten to use free ports, with all default addresses overridden."""
    base = free_base_port()
    ports = dict(zip(map(str, (*range(8000, 8007), 7400)), free_ports(8), strict=True)) | {"7411": base}
    nodes = ",".join(f"127.0.0.1:{base + 10 + node}" for node in range(3))
    services = "--users-url http://127.0.0.1:8001 --orders-url http://127.0.0.1:8002"
    extra_options = {
        "orders": "--users-url http://127.0.0.1:8001",
        "pages": f"{services} --public-url http://127.0.0.1:8000",
        "demo": f"{services} --psp-url http://127.0.0.1:8003",
    }
    lines = []
    for name, command in parse_procfile((ROOT / "Procfile").read_text()).processes.items():
        command = f"SHOP_URL=http://127.0.0.1:8000 SANDBOX_PSP_URL=http://127.0.0.1:8003 {command}"
        command = f"STORE_CREDIT_URL=http://127.0.0.1:8001 {command} {extra_options.get(name, '')}"
        command = re.sub(r"\b(800[0-6]|7400|7411)\b", lambda port: str(ports[port[0]]), command)
        command = command.replace("--restart-after 5", "--restart-after 2")
        if name in ("users", "orders", "worker", "pages"):
            access_key(path / "data" / "access", name)
            command += f" --endpoints 'kvstore://{nodes}?secret_file={path}/data/access/{name}'"
        if name != "redis":
            lines.append(f"{name}: {command}\n")
    return "".join(lines)

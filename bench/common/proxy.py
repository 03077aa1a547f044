"""Runs Caddy with the shipped Caddyfile, adapted to local addresses."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

from bench.common.processes import require
from bench.common.results import BenchError
from bench.rig.environment import ROOT
from bench.rig.process import Process

CADDYFILE = ROOT / "deploy/one-machine/Caddyfile"
# Service -> the text that precedes its port in the Caddyfile, and that port.
_UPSTREAMS = {"pages": ("127.0.0.1:", 8000), "users": ("api users ", 8001), "orders": ("api orders ", 8002)}


@contextmanager
def running(
    directory: Path, port: int, upstreams: Mapping[str, int], environment: Mapping[str, str] = {}
) -> Iterator[Process]:
    """Run Caddy on 127.0.0.1:`port` during the block, with its files in `directory`.

    `upstreams` maps "pages", "users" and "orders" to their ports. Requests for an omitted service fail. `environment`
    sets Caddyfile variables, such as an https `SHOP_URL` for TLS. Raises BenchError or ProcessError.
    """
    config = directory / "Caddyfile"
    config.write_text(adapt_caddyfile(CADDYFILE.read_text(), upstreams))
    directories = dict.fromkeys(("XDG_CONFIG_HOME", "XDG_DATA_HOME"), str(directory))
    caddy = Process(
        directory / "caddy.log",
        caddy_command(config),
        environment={"SHOP_URL": f"http://127.0.0.1:{port}", **environment, **directories},
    )
    with caddy:
        caddy.wait_for_port(port)
        yield caddy


def caddy_command(config: Path) -> list[str]:
    """Return the command that starts Caddy as its unit does. Raises BenchError if Caddy is not installed."""
    return ["sh", str(CADDYFILE.with_name("run-caddy.sh")), require("caddy", "caddy"), str(config)]


def adapt_caddyfile(caddyfile: str, upstreams: Mapping[str, int]) -> str:
    """Rewrite the Caddyfile to use these ports and bind to loopback. Raises BenchError if expected text is missing."""
    changes = {
        "admin off": "admin off\n\tdefault_bind 127.0.0.1\n\tauto_https disable_redirects",
        "/opt/kvstore": str(ROOT),
    }
    for name, (prefix, default_port) in _UPSTREAMS.items():
        # Fall back to a closed port, because the default one may belong to a real shop on this machine.
        changes[f"{prefix}{default_port}"] = f"{prefix}{upstreams.get(name, 1)}"
    for old, new in changes.items():
        if old not in caddyfile:
            raise BenchError(f"{CADDYFILE} no longer contains {old!r}. Update bench/common/proxy.py")
        caddyfile = caddyfile.replace(old, new)
    return caddyfile

from __future__ import annotations

import os
import signal
import sys
from pathlib import Path
from typing import Final

import click

from tests.campaigns.containers.hosts import CONTROLLERS, prepare
from tests.campaigns.containers.install import install
from tests.campaigns.containers.upgrade import upgrade_compose, upgrade_kubernetes
from tests.campaigns.verify import NOT_RUN

_SCENARIOS: Final = {"install": install, "upgrade-compose": upgrade_compose, "upgrade-kubernetes": upgrade_kubernetes}


@click.command()
@click.argument("scenarios", nargs=-1, type=click.Choice(list(_SCENARIOS)))
def main(scenarios: tuple[str, ...]) -> None:
    """Run these scenarios, or all of them, each on new hosts."""
    for name in scenarios or _SCENARIOS:
        prepare()
        _SCENARIOS[name]()


if __name__ == "__main__":
    if os.geteuid() or not all(Path(f"/sys/fs/cgroup/{controller}/tasks").exists() for controller in CONTROLLERS):
        print("This campaign runs Docker and Kubernetes in namespaces, and needs root and cgroup v1.")
        sys.exit(NOT_RUN)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    main()

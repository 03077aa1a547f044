"""Simulated machines, each with its own IP address.

Each machine is a network namespace attached to a bridge. `run_isolated` runs the whole drill in private namespaces, so
the host is unaffected and the kernel cleans up afterwards. Root is not required if user namespaces are enabled.

Without namespaces, the machines fall back to loopback addresses starting at 127.0.0.2.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from bench.rig.process import Process, python

BRIDGE: Final = "bridge0"
# The environment variable that `run_isolated` sets, and one of its values.
_ISOLATION_VARIABLE: Final = "KVSTORE_DRILL"
_NAMESPACES: Final = "namespaces"
_UNSHARE: Final = ("unshare", "--net", "--mount", "--pid", "--fork", "--mount-proc", "--kill-child")
_NETWORK: Final = "10.77.0"
# This process's address, which stands for both the customers and the operator's workstation.
_BRIDGE_ADDRESS: Final = f"{_NETWORK}.254/24"
# Mount a private /run, because `ip netns` leaves files there.
_SETUP_SCRIPT: Final = f"""
set -e
mount -t tmpfs tmpfs /run
ip link set lo up
ip link add name {BRIDGE} type bridge
ip address add {_BRIDGE_ADDRESS} dev {BRIDGE}
ip link set {BRIDGE} up
"""
_PROBE_SCRIPT: Final = f"{_SETUP_SCRIPT}ip netns add try\nip netns exec try true"


def set_up_if_isolated() -> bool:
    """Set up the network and return True if `run_isolated` started this process. Otherwise return False."""
    if _ISOLATION_VARIABLE not in os.environ:
        return False
    if has_namespaces():
        subprocess.run(["sh", "-c", _SETUP_SCRIPT], check=True)
    return True


def run_isolated(arguments: list[str]) -> int:
    """Run the drill in an isolated child process, and return its exit code.

    On Ctrl-C or SIGTERM, kill all of its processes and return 130.
    """
    unshare = [*_UNSHARE, *(["--map-root-user"] if os.geteuid() else [])]
    if not _succeeds([*unshare, "sh", "-c", _PROBE_SCRIPT]):
        unshare = []
    process = subprocess.Popen(
        [*unshare, sys.executable, "-m", "tests.campaigns.drill", *arguments],
        env={**os.environ, _ISOLATION_VARIABLE: _NAMESPACES if unshare else "addresses"},
        start_new_session=True,  # so that Ctrl-C does not reach some of the programs before the others
    )
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        return process.wait()
    except KeyboardInterrupt:
        os.killpg(process.pid, signal.SIGKILL)
        process.wait()
        print("interrupted: no report")
        return 130


def has_namespaces() -> bool:
    return os.environ[_ISOLATION_VARIABLE] == _NAMESPACES


def _succeeds(command: list[str]) -> bool:
    try:
        return subprocess.run(command, capture_output=True).returncode == 0
    except FileNotFoundError:
        return False


class Machine:
    """A machine's address, its directory, and the command prefix that runs a program on it."""

    def __init__(self, name: str, number: int, path: Path, *, reaches: Machine | None = None) -> None:
        """Create a machine with a unique name and number. If `reaches` is given, no other machine is reachable."""
        self.name = name
        self.path = path / name
        self.certs = self.path / "certs"
        self.certs.mkdir(parents=True)
        self.wrapper: tuple[str, ...] = ()
        if not has_namespaces():
            self.address = f"127.0.0.{number + 1}"
            return
        self.address = f"{_NETWORK}.{number}"
        self.wrapper = ("ip", "netns", "exec", name)
        for command in (
            f"ip netns add {name}",
            f"ip link add name {name} type veth peer name eth0 netns {name}",
            f"ip link set {name} master {BRIDGE} up",
            f"ip -n {name} link set lo up",
            f"ip -n {name} address add {self.address}/{24 if reaches is None else 32} dev eth0",
            f"ip -n {name} link set eth0 up",
            *([] if reaches is None else [f"ip -n {name} route add {reaches.address} dev eth0"]),
        ):
            subprocess.run(command.split(), check=True)

    @contextmanager
    def partitioned_from(self, *others: Machine) -> Iterator[None]:
        """Drop packets to `others` during the block. Customers can still connect. Requires namespaces."""

        def route(verb: str) -> None:
            for other in others:
                subprocess.run(["ip", "-n", self.name, "route", verb, "blackhole", other.address], check=True)

        route("add")
        yield
        route("delete")

    def unplug(self) -> None:
        """Take the link down as in a power failure, so that connections time out instead of being refused."""
        if self.wrapper:
            subprocess.run(["ip", "link", "set", self.name, "down"], check=True)


class Program(Process):
    has_own_session = False  # without namespaces, `run_isolated` kills the programs by process group

    def __init__(self, machine: Machine, name: str, module: str, *arguments: str, **environment: str) -> None:
        environment = {"KVSTORE_CLUSTER_FILE": str(machine.path / f"{name}-cluster-id"), **environment}
        command = [*machine.wrapper, *python(module, *arguments)]
        super().__init__(machine.path / f"{name}.log", command, environment=environment)

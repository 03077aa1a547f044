"""Simulated hosts for Docker and Kubernetes, and shells on them."""

from __future__ import annotations

import ctypes
import os
import re
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final

from bench.rig.environment import ROOT
from bench.rig.patience import block_until
from tests.campaigns.one_machine.machine import copy_checkout, copy_package_sources, shell

CACHE_DIR: Final = ROOT / "build/containers"
RUN_DIR: Final = CACHE_DIR / "run"
CONTROLLERS: Final = ("cpu", "cpuacct", "cpuset", "memory", "devices", "freezer", "blkio", "pids", "systemd")
_HERE: Final = Path(__file__).parent
_COMMAND_TIMEOUT_S: Final = 1200  # allows for building the image on a busy machine
_NODES: Final = "12345"  # at two cores each, five nodes cover the pods' CPU requests
_PACKAGES: Final = (
    "docker.io,docker-cli,docker-buildx,docker-compose,containerd,runc,containernetworking-plugins,etcd-server,"
    "iptables,nftables,iproute2,conntrack,curl,jq,openssl,ca-certificates,procps,mount,catatonit"
)
_SHELL_FUNCTIONS: Final = """
daemon() { "$@" < /dev/null > "/state/$1.log" 2>&1 & }
eventually() { for _ in $(seq 600); do "$@" > /dev/null 2>&1 && return; sleep 0.5; done; "$@"; }
"""


def prepare() -> None:
    """Download anything missing from the cache, and replace the last run's files with a copy of this checkout."""
    CACHE_DIR.mkdir(parents=True, exist_ok=True)
    # Debian 12's Docker is too old for compose.yaml, so the hosts run Debian 13.
    for name, command in {
        "debian-13": f'mmdebstrap --quiet --variant=apt --include={_PACKAGES} trixie "$1"',
        "debian-12.tar": 'mmdebstrap --quiet --variant=apt --format=tar bookworm "$1"',
        "kubernetes": 'micromamba create --yes --quiet --prefix "$1" --channel conda-forge'
        " kubernetes-server kubernetes-node kubernetes-client coredns traefik",
    }.items():
        if not (CACHE_DIR / name).exists():
            shell(f'rm -rf "$1"; {command}; mv "$1" "$2"', CACHE_DIR / "unfinished", CACHE_DIR / name)
    shell('rm -rf "$1"', RUN_DIR)
    copy_checkout(RUN_DIR / "checkout")
    shell('chmod -R go= "$1"', RUN_DIR / "checkout/services")  # as with umask 077, which must not break the image
    copy_package_sources(RUN_DIR / "package-sources")


class Terminal:
    """A shell that keeps its variables and functions between commands."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        self._process = process

    def run(self, commands: str) -> str:
        """Run commands and return their output. If one fails, the shell exits and AssertionError is raised."""
        assert self._process.stdin
        assert self._process.stdout
        print(f"{{ {commands}\n}} < /dev/null; printf '\\n\\0\\n'", file=self._process.stdin, flush=True)
        watchdog = threading.Timer(_COMMAND_TIMEOUT_S, os.killpg, (self._process.pid, signal.SIGKILL))
        watchdog.start()
        output = ""
        try:
            while (line := self._process.stdout.readline()) != "\0\n":
                assert line, f"{commands}\n{output}"
                output += line
        finally:
            watchdog.cancel()
        return output.strip()


@contextmanager
def _terminal(*prefix: str | Path, path: str, run_dir: Path) -> Iterator[Terminal]:
    """Open a shell in the copy of the checkout. `run_dir` is the path at which that shell sees `RUN_DIR`."""
    variables = f"HOME={run_dir}", f"KUBECONFIG={run_dir}/kubeconfig", f"PATH={path}:{run_dir.parent}/kubernetes/bin"
    command = [*prefix, "env", "-i", f"--chdir={run_dir}/checkout", *variables, "bash", "-eu"]
    pipe = subprocess.PIPE
    with subprocess.Popen(
        command, stdin=pipe, stdout=pipe, stderr=subprocess.STDOUT, text=True, start_new_session=True
    ) as process:
        try:
            terminal = Terminal(process)
            # After a failure, background jobs must not keep the output open.
            terminal.run(f"{_SHELL_FUNCTIONS}trap 'kill $(jobs -p) 2> /dev/null' EXIT")
            yield terminal
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


def _cgroup_prefix(groups: list[Path]) -> list[str]:
    """Return a prefix that runs a command in these cgroups."""
    return ["sh", "-ec", "".join(f"echo $$ > '{group}/cgroup.procs'; " for group in groups) + 'exec "$@"', "sh"]


def _remove_cgroup(group: Path) -> None:
    """Remove a cgroup and its descendants once their processes have exited."""
    remove = ["find", str(group), "-depth", "-type", "d", "-delete"]
    block_until(lambda: not subprocess.run(remove, capture_output=True).returncode)


@contextmanager
def _host(name: str) -> Iterator[tuple[int, Terminal]]:
    """Start a host with its own network, mounts, processes and cgroups. Yield its init PID and a root shell."""
    (RUN_DIR / name).mkdir()
    parents = dict(re.findall(r"(\w+):(/.*)", Path("/proc/self/cgroup").read_text()))
    # Nest the groups under this process's own, so that its limits still apply.
    groups = [
        Path(f"/sys/fs/cgroup/{controller}{parents[controller]}/kvstore-{os.getpid()}-{name}")
        for controller in CONTROLLERS
    ]
    with ExitStack() as stack:
        for group in groups:
            group.mkdir()
            stack.callback(_remove_cgroup, group)
            for file in (*group.glob("cpuset.cpus"), *group.glob("cpuset.mems")):  # initially empty
                file.write_text((group.parent / file.name).read_text())
        namespaces = ["--net", "--mount", "--pid", "--uts", "--ipc", "--cgroup", "--fork", "--kill-child"]
        init = ["bash", _HERE / "host.sh", CACHE_DIR, name, *CONTROLLERS]
        command = [*_cgroup_prefix(groups), "unshare", *namespaces, *init]
        process = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE))
        stack.callback(process.kill)
        assert process.stdout
        assert process.stdout.readline() == b"ready\n", f"host {name} did not start"
        pid = int(subprocess.check_output(["pgrep", "--parent", str(process.pid)]))
        enter = [*_cgroup_prefix(groups), "nsenter", "--all", f"--target={pid}"]
        yield pid, stack.enter_context(_terminal(*enter, path="/usr/sbin:/usr/bin", run_dir=Path("/cache/run")))


@contextmanager
def _enter_network(pid: int) -> Iterator[None]:
    """Move this thread, and any threads and processes that it starts, into a host's network namespace."""
    setns = ctypes.CDLL(None).setns
    with open("/proc/thread-self/ns/net") as outside, open(f"/proc/{pid}/ns/net") as inside:
        assert setns(inside.fileno(), 0) == 0
        try:
            yield
        finally:
            assert setns(outside.fileno(), 0) == 0


@contextmanager
def docker() -> Iterator[Terminal]:
    """Start Docker, enter its host's outbound-only network, and yield a shell on that host."""
    with _host("docker") as (pid, terminal):
        router = ["slirp4netns", "--configure", "--disable-host-loopback", "--exit-fd=0", str(pid), "tap0"]
        with subprocess.Popen(router, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL), _enter_network(pid):
            terminal.run(f"eventually grep tap0 /proc/net/route\n{(_HERE / 'docker.sh').read_text()}")
            yield terminal


@contextmanager
def kubernetes() -> Iterator[Terminal]:
    """Start a cluster preloaded with `RUN_DIR`/images.tar, and enter its control plane's network.

    Yield the operator's shell, which can run kubectl and this machine's programs.
    """
    functions = (_HERE / "kubernetes.sh").read_text()
    with ExitStack() as stack:
        control_pid, control = stack.enter_context(_host("control"))
        control.run(f"{functions}start_control_plane {' '.join(_NODES)}")
        stack.enter_context(_enter_network(control_pid))
        nodes = []
        commands = []
        for n in _NODES:
            pid, node = stack.enter_context(_host(f"node{n}"))
            shell(f"ip link add to{n} type veth peer name eth0 netns {pid}; ip link set to{n} master lan up")
            nodes.append(node)
            commands.append(f"{functions}start_node {n} {' '.join(_NODES.replace(n, ''))}")
        with ThreadPoolExecutor() as pool:
            list(pool.map(Terminal.run, nodes, commands))
        yield stack.enter_context(_terminal(path=f"{Path(sys.executable).parent}:/usr/bin", run_dir=RUN_DIR))

"""A fresh Debian 12 system with its own systemd, running in the campaign's network namespace."""

from __future__ import annotations

import ctypes
import os
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from bench.rig.environment import ROOT
from bench.rig.patience import PATIENCE_S, block_until

HOST = "lamps.localhost"  # Caddy uses its local CA for .localhost names
_NEW_NETWORK_AND_MOUNTS = 0x40000000 | 0x20000
_COMMAND_TIMEOUT_S = 1200  # allows for an installation on a busy machine
_SNAPSHOT_DIRS = "srv var/lib/shop var/lib/kvstore-backup var/lib/caddy etc/kvstore"


def shell(command: str, *arguments: str | Path) -> None:
    subprocess.run(["sh", "-ec", command, "sh", *arguments], check=True)


def base_system() -> Path:
    root = Path(os.environ.get("DEBIAN_ROOT") or ROOT / "build/debian-root")
    if not root.exists():
        packages = "systemd,systemd-sysv,dbus,ca-certificates,sudo,git"
        shell(
            f'rm -rf "$1.new"; mkdir -p "$1.new"; debootstrap --variant=minbase --include={packages} bookworm "$1.new"',
            root,
        )
        Path(f"{root}.new").rename(root)
    return root


def copy_package_sources(root: Path) -> None:
    """Configure apt and pip under `root` to use this machine's package sources."""
    for directory in ("etc/ssl", "etc/apt/apt.conf.d"):
        (root / directory).mkdir(parents=True, exist_ok=True)
    shutil.copy("/etc/ssl/certs/ca-certificates.crt", root / "etc/ssl/outside.crt")
    pip_config = subprocess.check_output([sys.executable, "-m", "pip", "config", "list"], text=True)
    options = dict(re.findall(r"\.(index-url|proxy)='(.*)'", pip_config)) | {"cert": "/etc/ssl/outside.crt"}
    (root / "etc/pip.conf").write_text("\n".join(["[global]", *map("=".join, options.items())]))
    shell('apt-config dump Acquire::http > "$1/etc/apt/apt.conf.d/outside"', root)


def copy_checkout(target: Path) -> None:
    target.mkdir(parents=True)
    shell('cd "$1"; git ls-files -z | tar -c --null -T - | tar -x -C "$2"', ROOT, target)


@contextmanager
def private_network(work_dir: Path) -> Iterator[None]:
    """Move this process into an outbound-only network in which `HOST` resolves to loopback."""
    outside = os.open("/proc/self/ns/net", os.O_RDONLY)
    assert ctypes.CDLL(None).unshare(_NEW_NETWORK_AND_MOUNTS) == 0, "cannot create namespaces"
    # Nothing may reach Stripe.
    (work_dir / "hosts").write_text(f"127.0.0.1 localhost lamps {HOST} www.{HOST} api.stripe.com\n")
    shell('mount --make-rprivate /; mount --bind "$1" /etc/hosts', work_dir / "hosts")
    router = [
        "slirp4netns",
        "--configure",
        "--mtu=65520",
        "--disable-host-loopback",
        "--exit-fd=0",
        str(os.getpid()),
        "tap0",
    ]
    command = ["nsenter", f"--net=/proc/{os.getpid()}/fd/{outside}", "unshare", "--mount", *router]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL):
        block_until(lambda: "tap0" in Path("/proc/net/route").read_text())
        shell("mount -t tmpfs tmpfs /run")
        if not Path("/sys/fs/cgroup/cgroup.procs").exists():
            shell("mount -t cgroup2 none /sys/fs/cgroup")
        yield


class Machine:
    """A container with a copy of this checkout in /home/owner, and `disks` mounted at /mnt."""

    def __init__(self, system: Path, root: Path, disks: Path) -> None:
        self.root = root
        self.disks = disks
        self.checkout = root / "home/owner/kvstore"
        parent_group = Path("/proc/self/cgroup").read_text().partition("0::")[2].strip()
        self._group = Path(f"/sys/fs/cgroup{parent_group}/one-machine-{os.getpid()}")
        shell('cp -a "$1" "$2"; cp /etc/hosts "$2/etc"; echo lamps > "$2/etc/hostname"', system, root)
        (root / "etc/resolv.conf").write_text("nameserver 10.0.2.3\n")  # slirp4netns's resolver
        (root / "etc/sudoers.d/owner").write_text("owner ALL=(ALL) NOPASSWD: ALL\n")
        copy_package_sources(root)
        copy_checkout(self.checkout)
        shell('chroot "$1" sh -ec "useradd owner; chown -R owner: /home/owner; chmod -R go= /home/owner"', root)

    def boot(self) -> None:
        self._group.mkdir()
        command = ["systemd-nspawn", "--quiet", "--boot", "--register=no", "--keep-unit", "--console=passive"]
        command += ["--resolv-conf=off", f"--directory={self.root}", f"--bind={self.disks}:/mnt"]
        command += ["--capability=CAP_NET_ADMIN"]  # for the firewall rule; it applies only to `private_network`
        enter = ["sh", "-c", 'echo 0 > "$0/cgroup.procs" && exec "$@"', str(self._group)]
        self._process = subprocess.Popen([*enter, *command], stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL)
        init_procs = self._group / "payload/init.scope/cgroup.procs"
        block_until(lambda: init_procs.exists() and init_procs.read_text())
        self._init_pid = int(init_procs.read_text().split()[0])
        block_until(Path(f"/proc/{self._init_pid}/root/run/dbus/system_bus_socket").exists)

    def cut_power(self) -> None:
        """Kill every process. Unlike in a real power failure, the page cache survives."""
        if self._process.poll() is None:
            os.kill(self._init_pid, signal.SIGKILL)
            self._process.wait(PATIENCE_S)
            shell('find "$1" -depth -type d -delete', self._group)

    def take_snapshot(self) -> None:
        self.run("sudo systemctl kill --signal=STOP caddy 'kvstore-shop-*' kvstore-node kvstore-backup")
        shell(f'cd "$1"; tar -cf image.tar --numeric-owner {_SNAPSHOT_DIRS}', self.root)
        self.run("sudo systemctl kill --signal=CONT caddy 'kvstore-shop-*' kvstore-node kvstore-backup")

    def revert_to_snapshot(self) -> None:
        self.cut_power()
        shell(f'cd "$1"; rm -r {_SNAPSHOT_DIRS}; tar -xf image.tar --numeric-owner', self.root)
        self.boot()

    def start(self, command: str) -> subprocess.Popen[str]:
        """Start a command as the owner, in the checkout."""
        argv = ["nsenter", "--all", f"--target={self._init_pid}", "su", "-", "owner", "-c", f"cd kvstore && {command}"]
        pipe = subprocess.PIPE
        return subprocess.Popen(argv, stdin=pipe, stdout=pipe, stderr=subprocess.STDOUT, text=True)

    def run(self, command: str, stdin: str = "", *, fails: bool = False) -> str:
        """Run a command and return its output. `fails` says whether a non-zero exit code is expected."""
        process = self.start(command)
        output = process.communicate(stdin, _COMMAND_TIMEOUT_S)[0]
        assert bool(process.returncode) == fails, f"{command}\n{output}"
        assert not fails or "Traceback" not in output, output
        return output

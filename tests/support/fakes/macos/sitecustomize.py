"""Lets Python on Linux look like Python on macOS. With this folder in PYTHONPATH, that holds for every new process.

It hides what only Linux has, and adds what macOS has in its place. It cannot change libraries that are written in C or
Rust, or how the kernel behaves. So it does not replace a Mac.
"""

import ctypes  # noqa: F401  # these four would look for parts of macOS when they are imported
import errno
import fcntl
import os
import resource
import select
import signal
import socket
import sys
import sysconfig
import time
import urllib.request  # noqa: F401
import uuid  # noqa: F401
from typing import Any

ONLY_LINUX = {
    os: "fdatasync posix_fallocate posix_fadvise POSIX_FADV_ sched_getaffinity sched_setaffinity sched_getparam "
    "sched_setparam sched_getscheduler sched_setscheduler SCHED_BATCH SCHED_IDLE pipe2 eventfd memfd_create pidfd_open "
    "copy_file_range splice getrandom getxattr setxattr listxattr removexattr getresuid setresuid unshare setns "
    "O_DIRECT O_NOATIME O_PATH O_TMPFILE RWF_",
    socket: "TCP_KEEPIDLE TCP_USER_TIMEOUT TCP_CORK TCP_QUICKACK TCP_INFO TCP_DEFER_ACCEPT SO_PEERCRED SO_MARK "
    "SO_PRIORITY SOCK_CLOEXEC SOCK_NONBLOCK MSG_MORE AF_NETLINK AF_PACKET",
    resource: "prlimit RUSAGE_THREAD RLIMIT_NICE RLIMIT_RTPRIO",
    select: "epoll EPOLL",
    signal: "SIGRTMIN SIGRTMAX SIGPWR sigtimedwait sigwaitinfo pidfd_send_signal",
    fcntl: "F_SETPIPE_SZ F_GETPIPE_SZ F_SETLEASE F_NOTIFY",
    time: "CLOCK_BOOTTIME CLOCK_TAI pthread_getcpuclockid",
}
"""The beginnings of the names that are hidden."""
F_FULLFSYNC, OPEN_MAX = 51, 10_240
_OF_TESTS = "/dev/shm/pytest-of-"  # `make test` may keep its temporary files there
full_syncs: list[int] = []
"""The inode of each file that got an F_FULLFSYNC."""
_fcntl, _fsync, _setrlimit, _getrlimit = fcntl.fcntl, os.fsync, resource.setrlimit, resource.getrlimit


def is_hidden(module: Any, name: str) -> bool:
    return name != "O_DIRECTORY" and name.startswith(tuple(ONLY_LINUX[module].split()))


def _mac_fcntl(fd: Any, command: int, *arguments: Any) -> Any:
    if command != F_FULLFSYNC:
        return _fcntl(fd, command, *arguments)
    full_syncs.append(os.fstat(fd).st_ino)
    return _fsync(fd)


def _mac_fsync(fd: int) -> None:
    raise AssertionError("on macOS, fsync does not make a file durable")


def _mac_getrlimit(which: int) -> tuple[int, int]:
    soft, hard = _getrlimit(which)
    return soft, resource.RLIM_INFINITY if which == resource.RLIMIT_NOFILE else hard


def _mac_setrlimit(which: int, limits: tuple[int, int]) -> None:
    if which == resource.RLIMIT_AS or (which == resource.RLIMIT_NOFILE and limits[0] > OPEN_MAX):
        raise ValueError("current limit exceeds maximum limit")
    hard = _getrlimit(which)[1]
    _setrlimit(which, (min(limits[0], hard), hard) if which == resource.RLIMIT_NOFILE else limits)


def _no_proc(event: str, arguments: tuple[Any, ...]) -> None:
    if event in ("open", "os.listdir", "os.scandir") and isinstance(path := arguments[0], (str, bytes, os.PathLike)):
        name = os.fsdecode(path) + "/"
        if name.startswith(("/proc/", "/sys/", "/dev/shm/")) and not name.startswith(_OF_TESTS):
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)
    elif event == "ctypes.dlsym" and arguments[1] in ("prctl", "malloc_trim"):
        raise AttributeError(f"symbol not found: {arguments[1]}")


if __name__ == "sitecustomize":
    sysconfig.get_config_vars()  # it finds its file by the name of the system
    socket.TCP_KEEPALIVE = socket.TCP_KEEPIDLE
    for module in ONLY_LINUX:
        for name in dir(module):
            if is_hidden(module, name):
                delattr(module, name)
                if name in getattr(module, "__all__", ()):
                    module.__all__.remove(name)
    fcntl.F_FULLFSYNC, fcntl.fcntl, os.fsync = F_FULLFSYNC, _mac_fcntl, _mac_fsync
    resource.getrlimit, resource.setrlimit = _mac_getrlimit, _mac_setrlimit
    _setrlimit(resource.RLIMIT_NOFILE, (256, _getrlimit(resource.RLIMIT_NOFILE)[1]))
    sys.modules.pop("selectors", None)  # it has seen epoll
    sys.addaudithook(_no_proc)
    sys.platform = "darwin"

"""Simulates a slower disk by delaying every sync of this process and its descendants.

strace injects the delay, because etcd makes its system calls directly and so ignores `LD_PRELOAD`. Its seccomp filter
lets all other system calls run at full speed.
"""

from __future__ import annotations

import os
import sys
import tempfile
import time

from bench.common.processes import require
from bench.common.results import BenchError

_SYNCS = "fsync,fdatasync"
# strace stops a new thread at every system call until the filter first matches in it. Every new process or thread of
# glibc or Go makes one of these calls as it starts.
_FIRST_CALLS = "execve,set_robust_list,sigaltstack"
_RESTARTED = "BENCH_SYNCS_ARE_DELAYED"


def restart_with_delayed_syncs(delay_ms: float) -> None:
    """Replace this process with the same command under strace, or return if that has already happened.

    Raises BenchError if strace is not installed or cannot attach.
    """
    if _RESTARTED in os.environ:
        if _sync_ms() < delay_ms:
            raise BenchError("strace could not delay the syncs. Run the benchmark where ptrace is permitted")
        return
    command = [
        require("--sync-delay", "strace"),
        "--daemonize=session",  # the benchmark keeps its process id, and strace does not receive Ctrl-C
        "--follow-forks",
        "--seccomp-bpf",
        f"--output={os.devnull}",
        f"--trace={_SYNCS},{_FIRST_CALLS}",
        f"--inject={_SYNCS}:delay_exit={round(1000 * delay_ms)}us",
        sys.executable,
        *sys.orig_argv[1:],
    ]
    os.execve(command[0], command, {**os.environ, _RESTARTED: "1"})


def _sync_ms() -> float:
    with tempfile.TemporaryFile() as file:
        os.fsync(file)  # leaves the disk nothing to do
        started_at = time.monotonic()
        os.fsync(file)
        return 1000 * (time.monotonic() - started_at)

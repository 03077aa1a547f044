"""Simulates a slower disk by delaying every sync of this process and its descendants.

strace injects the delay, because etcd makes its system calls directly and so ignores `LD_PRELOAD`. Its seccomp filter
lets all other system calls run at full speed.
"""

from __future__ import annotations

import os
import sys

from bench.common.processes import require

_SYNCS = "fsync,fdatasync"
# strace stops a new thread at every system call until the filter first matches in it. Every new process or thread of
# glibc or Go makes one of these calls as it starts.
_FIRST_CALLS = "execve,set_robust_list,sigaltstack"
_RESTARTED = "BENCH_SYNCS_ARE_DELAYED"


def restart_with_delayed_syncs(delay_ms: float) -> None:
    """Replace this process with the same command under strace, or return if that has already happened.

    Raises BenchError if strace is not installed.
    """
    if _RESTARTED in os.environ:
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

from __future__ import annotations

import signal
from collections.abc import Callable
from typing import NoReturn

from rich.console import Console

from bench.common.results import BenchError
from bench.rig.process import ProcessError
from kvstore import KvError


def exit_code(measure: Callable[[], int], console: Console) -> int:
    """Call `measure` and return its exit code, or 2 after printing an error, or 130 on Ctrl-C or SIGTERM."""
    try:
        # Treat these signals like Ctrl-C, so that child processes are always stopped.
        signal.signal(signal.SIGTERM, _raise_interrupt)
        if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:  # respect nohup
            signal.signal(signal.SIGHUP, _raise_interrupt)
        return measure()
    except (BenchError, KvError, ProcessError, FileNotFoundError) as error:
        console.print(f"[red]bench:[/red] {error}", highlight=False, soft_wrap=True)
        return 2
    except ModuleNotFoundError as error:
        advice = "Install the benchmarks' Python packages with `make .venv/installed-to-test`"
        console.print(f"[red]bench:[/red] {error}. {advice}", highlight=False, soft_wrap=True)
        return 2
    except KeyboardInterrupt:
        return 130


def _raise_interrupt(_signal: int, _frame: object) -> NoReturn:
    raise KeyboardInterrupt

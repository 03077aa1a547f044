"""Import helpers for command startup. This module must load without third-party packages."""

from __future__ import annotations

import gc
import os
import pkgutil
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

# With the default thresholds, the collector ran every 18 orders and took a tenth of the service's time, although
# requests create few cycles.
GC_THRESHOLDS: Final = (20_000, 50, 100)


@contextmanager
def explain_missing_packages() -> Iterator[None]:
    """Exit with installation instructions if a third-party import fails."""
    try:
        yield
    except ModuleNotFoundError as error:
        if (error.name or "").partition(".")[0] in ("kvstore", "services"):
            raise
        root = Path(__file__).parents[2]
        if (root / "Makefile").exists():
            advice = f"Run `make run` or `make shop` once, and then use {root}/.venv/bin/python"
        else:
            advice = "Install the shop again, with its dependencies"
        sys.exit(f"error [not_installed]: the package {error.name} is not installed for {sys.executable}. {advice}")


def import_object(name: str) -> Any:
    """Import `module:name`, which may be in the working directory. Raises ImportError, AttributeError or ValueError."""
    # `python -m` puts that directory on the path unless -P forbids it, but an installed command does not.
    if not sys.flags.safe_path and os.getcwd() not in sys.path:
        sys.path.append(os.getcwd())
    return pkgutil.resolve_name(name)


@contextmanager
def fast_imports() -> Iterator[None]:
    """Speed up the imports in this block, then apply the services' garbage collection settings."""
    gc.disable()  # imports create little garbage
    try:
        if "rich" not in sys.modules:
            # Stop structlog from loading rich and Pygments for coloured tracebacks, which we do not use.
            sys.modules["rich"] = None  # type: ignore[assignment]
            try:
                import structlog  # noqa: F401
            finally:
                del sys.modules["rich"]
        yield
    finally:
        gc.freeze()
        gc.set_threshold(*GC_THRESHOLDS)  # also speeds up later imports
        gc.enable()

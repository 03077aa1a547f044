"""Speeds up the imports of a command, and explains how to install a missing package. It uses only the standard
library."""

from __future__ import annotations

import gc
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

# With Python's defaults, the garbage collector ran after every 18 orders, and took a tenth of the service's time. Few
# objects of a request are cyclic.
GC_THRESHOLDS: Final = (20_000, 50, 100)


@contextmanager
def missing_packages_explained() -> Iterator[None]:
    """End the process with one line if an import in this block misses a package."""
    try:
        yield
    except ModuleNotFoundError as missing:
        if (missing.name or "").partition(".")[0] in ("kvstore", "services"):
            raise
        sys.exit(
            f"error [not_installed]: the package {missing.name} is not installed for {sys.executable}. After `make "
            "run`, use: .venv/bin/python -m services. To install it for this Python, run in the checkout (with pip "
            "25.1 or newer): pip install --editable . --group shop"
        )


@contextmanager
def quick_imports() -> Iterator[None]:
    """Make the imports of a command in this block quicker. Afterwards, garbage is collected as in a service."""
    gc.disable()  # modules live as long as the process, so there is little garbage among them
    try:
        if "rich" not in sys.modules:
            # structlog would load rich and Pygments, for tracebacks in colour. Our logs have none.
            sys.modules["rich"] = None  # type: ignore[assignment]
            try:
                import structlog  # noqa: F401
            finally:
                del sys.modules["rich"]
        yield
    finally:
        gc.freeze()
        gc.set_threshold(*GC_THRESHOLDS)  # the command imports more later
        gc.enable()

"""Says what to type if a package of the shop is missing. This module needs none of them."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager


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
            "run`, type: .venv/bin/python -m services. To install it for this Python, type: pip install --editable "
            "'.[shop]'"
        )

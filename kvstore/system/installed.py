"""The installed version, and error messages for missing dependencies.

The base installation contains the client and its commands. Nodes, embedded stores and the commands that work on their
files need the `server` extra. The distribution is named kvstore-raft, because kvstore on PyPI is an unrelated project.
"""

from __future__ import annotations

import shlex
import sys
from pathlib import Path

from kvstore.protocol.errors import StartupError


def version() -> str:
    """Return the installed version, or "" when running from an uninstalled source tree."""
    from importlib import metadata  # slow to import and rarely needed

    try:
        return metadata.version("kvstore-raft")
    except metadata.PackageNotFoundError:
        return ""


def install_command(extra: str) -> str:
    """Return the shell command that adds an extra to the running installation, without changing its version."""
    installed = version()
    requirement = f"kvstore-raft[{extra}]=={installed}" if installed else f"{Path(__file__).parents[2]}[{extra}]"
    return shlex.join([sys.executable, "-m", "pip", "install", requirement])


def missing_dependency_error(missing: ModuleNotFoundError) -> StartupError | None:
    """Return an error that explains what to install, or None if one of our own modules is missing, which is a bug."""
    package = (missing.name or "").partition(".")[0]
    if package in ("fcntl", "resource"):
        return StartupError(
            f"this feature requires the Python module {package}, which exists only on Unix. Run it on Linux or macOS: "
            "on Windows, kvstore works only as a client of a cluster",
            code="not_installed",
        )
    if package in ("", "kvstore"):
        return None
    return StartupError(
        f"this feature requires the package {package}, which is not installed. Run: {install_command('server')}",
        code="not_installed",
    )

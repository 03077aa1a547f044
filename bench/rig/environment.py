"""The environment variables, working directory and secrets shared by all benchmarks, tests and campaigns.

The shop's programs use `data/` in their working directory. In the checkout, that directory belongs to `make run`, so
tests must run them elsewhere. `tests/repository/test_working_directory.py` enforces this.
"""

from __future__ import annotations

import atexit
import functools
import os
import shutil
import tempfile
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).parents[2]
# The only variables that are inherited from the shell. The product's settings have no common prefix, so a list of
# variables to remove would miss new ones.
_INHERITED: Final = (
    # The system
    "HOME", "LANG", "LC_*", "LOGNAME", "NO_COLOR", "PATH", "TERM", "TMPDIR", "TZ", "USER", "XDG_*",
    "DYLD_*", "FAKETIME*", "LD_*", "MALLOC_*", "NIX_*",
    # Development tools
    "CI", "GIT_*", "HYPOTHESIS_*", "MAKE*", "PLAYWRIGHT_*", "PY_COLORS", "PYENV_*", "PYTEST_*", "PYTHON*",
    # Package sources, for the campaigns that install programs
    "CONDA*", "MAMBA*", "NPM_CONFIG_*", "npm_config_*", "PIP_*", "UV_*",
    "*_CA_BUNDLE", "*_CA_CERTS", "SSL_CERT_*", "HTTP*_PROXY", "http*_proxy", "NO_PROXY", "no_proxy",
    # Test controls
    "CHROMIUM", "DEBIAN_ROOT", "FIRST_SEED", "FLOOD_SCALE", "KVSTORE_1_0_0", "KVSTORE_PREVIOUS", "LONG_TESTS", "QUOTES",
    "STRIPE_PYTHON", "STRIPE_WORLD", "SUBSETS", "TWIN_*", "WATCHES", "WRITE_TRANSCRIPTS",
)  # fmt: skip
CLEARED_MARKER: Final = "TEST_ENVIRONMENT_IS_CLEARED"
# `tests/conftest.py` exports these, so that subprocesses inherit them.
SECRETS: Final = {
    "USERS_MASTER_KEY": "a-master-key-that-only-tests-have",
    "ORDERS_MASTER_KEY": "the-master-key-of-orders-in-tests",
    "USERS_EVENTS_SECRET": "what-users-tells-orders-in-tests",
    "STORE_CREDIT_SECRET": "what-moves-store-credit-in-tests",
    "KVSTORE_CLUSTER_FILE": "none",  # tests share a working directory, but not a cluster
    "SANDBOX_PSP_API_KEY": "sk_tests",
    "SANDBOX_PSP_WEBHOOK_SECRETS": "the-webhook-secret-of-the-tests",
    "SEED_PASSWORD": "walk-the-shop-42",
    "SHOPPERS_PASSWORD": "shoppers buy things",
}


def clear_inherited_settings() -> None:
    """Remove the shell's variables, such as a `KVSTORE_URL` that points to the user's own cluster.

    Do nothing in a child process, whose settings come from the test that started it.
    """
    if CLEARED_MARKER in os.environ:
        return
    for name in list(os.environ):
        if not any(fnmatchcase(name, pattern) for pattern in _INHERITED):
            del os.environ[name]
    os.environ[CLEARED_MARKER] = "1"
    # An HTTP proxy cannot reach the servers that tests start.
    unproxied = os.environ.get("no_proxy") or os.environ.get("NO_PROXY", "")
    if unproxied != "*":
        os.environ["no_proxy"] = os.environ["NO_PROXY"] = f"localhost,127.0.0.1,::1,{unproxied}".rstrip(",")


@functools.cache
def working_directory() -> Path:
    """Return a temporary working directory for this process and its children, which is deleted on exit.

    The first call also adds the checkout to `PYTHONPATH`, so that child processes can import its code.
    """
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, (str(ROOT), os.environ.get("PYTHONPATH"))))
    directory = tempfile.mkdtemp(prefix="kvstore-tests-")
    atexit.register(shutil.rmtree, directory, ignore_errors=True)
    return Path(directory)

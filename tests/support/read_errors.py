"""Makes file reads fail with EIO in real processes, including RocksDB's reads. No byte on disk changes.

    errors = ReadErrors(tmp_path)
    async with Cluster(tmp_path, environment=errors.environment) as cluster:
        with errors.failing("n[12]/*.sst"):
            await until(errors.was_hit)

This needs Linux and a C compiler, so check `IS_SUPPORTED` first.
"""

from __future__ import annotations

import functools
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from bench.rig.environment import working_directory

IS_SUPPORTED = sys.platform == "linux" and shutil.which("cc") is not None


@functools.cache
def preload_environment() -> dict[str, str]:
    """Compile the library and return the environment variables that preload it, or {} if unsupported."""
    if not IS_SUPPORTED:
        return {}
    library = working_directory() / "read_errors.so"
    source = Path(__file__).with_suffix(".c")
    subprocess.run(["cc", "-shared", "-fPIC", "-o", library, source, "-ldl"], check=True)
    return {"LD_PRELOAD": str(library)}


class ReadErrors:
    """Injects read errors for files under `directory` into every process started with `environment`."""

    def __init__(self, directory: Path) -> None:
        self._flag = directory.resolve() / "read-errors"
        self._hit = self._flag.with_suffix(".hit")
        self.environment = {**preload_environment(), "READ_ERRORS_FLAG": str(self._flag)}

    @contextmanager
    def failing(self, pattern: str) -> Iterator[None]:
        """Fail all reads of files whose relative path matches the shell pattern, in which `*` also matches `/`."""
        shutil.rmtree(self._hit, ignore_errors=True)
        self._flag.symlink_to(self._flag.parent / pattern)
        try:
            yield
        finally:
            self._flag.unlink()

    def was_hit(self) -> bool:
        """Return whether the latest `failing` block has failed a read."""
        return self._hit.exists()

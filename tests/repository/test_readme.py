"""Tests that run the examples in the README, the guide and docs/store/redis.md."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from bench.rig.cluster import free_base_port, free_ports
from bench.rig.patience import PATIENCE_S
from tests.reader import examples, expected_output

ROOT = Path(__file__).parents[2]
README = (ROOT / "README.md").read_text(encoding="utf-8")
GUIDE = (ROOT / "docs/store/guide.md").read_text(encoding="utf-8")
REDIS = (ROOT / "docs/store/redis.md").read_text(encoding="utf-8")


def run_python(arguments: list[str], directory: Path) -> str:
    """Run Python, assert that stderr is empty, and return stdout."""
    search_path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    process = subprocess.Popen(
        [sys.executable, "-W", "error", *arguments],
        cwd=directory,
        env=os.environ | {"PYTHONPATH": str(ROOT), "PATH": search_path, "PYTEST_ADDOPTS": ""},  # examples run pytest
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        start_new_session=True,
    )
    try:
        output, errors = process.communicate(timeout=3 * PATIENCE_S)
    finally:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)  # includes any leftover child processes
    assert errors == "", errors  # pytest would truncate the difference
    return output


def test_readme_example_is_short_and_prints_documented_output(tmp_path: Path) -> None:
    ((_, example),) = examples(README)
    assert len([line for line in example.splitlines() if line]) <= 10
    assert run_python(["-c", example], tmp_path).splitlines() == expected_output(README) != []


@pytest.mark.parametrize("text", [GUIDE, REDIS], ids=["guide", "redis"])
def test_page_examples_print_documented_output(text: str, tmp_path: Path) -> None:
    base, (redis_port,) = free_base_port(), free_ports(1)
    other_addresses: dict[str, str] = {}

    def remap_address(match: re.Match[str]) -> str:
        offset = int(match[1]) - 7411  # the page uses the default ports of `kvstore dev`
        if offset < 20:
            return f"127.0.0.1:{base + offset}"
        return other_addresses.setdefault(match[0], f"127.0.0.1:{free_ports(1)[0]}")

    gateway = f"kvstore redis --listen 127.0.0.1:{redis_port} --endpoints 127.0.0.1:{base + 10}"
    page = re.sub(r"127\.0\.0\.1:(\d+)", remap_address, text).replace("kvstore dev", f"kvstore dev --base-port {base}")
    page = page.replace("kvstore redis", gateway).replace("Redis(", f"Redis(port={redis_port}, ")
    path = tmp_path / "page.md"
    path.write_text(page, encoding="utf-8")
    assert run_python(["-m", "tests.reader", str(path)], tmp_path).splitlines() == expected_output(text)


def test_guide_fixture_deletes_its_store(tmp_path: Path) -> None:
    (example,) = (text for _, text in examples(GUIDE) if "@pytest.fixture" in text)
    fixture = re.sub(r"from (sales|tickets) .*", "", example.partition("def test_")[0])
    (tmp_path / "test_fixture.py").write_text(f"{fixture}def test_put(kv): kv.put('a', '1')", encoding="utf-8")
    arguments = ["-m", "pytest", "--disable-plugin-autoload", "--basetemp=base", "test_fixture.py"]
    assert "1 passed" in run_python(arguments, tmp_path)
    assert [path for path in (tmp_path / "base").rglob("*") if path.is_file()] == []

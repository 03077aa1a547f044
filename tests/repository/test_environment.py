"""Tests, campaigns and benchmarks must not inherit the settings of the user's own cluster or shop."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys

import pytest

from bench.rig.environment import CLEARED_MARKER, ROOT

_SETTINGS = {"KVSTORE_URL": "kvstore://own:7421", "MAIL_URL": "smtp://own", "A_FUTURE_SETTING": "1"}


def _environment_after_import(package: str, variables: dict[str, str]) -> dict[str, str]:
    program = f"import {package}, json, os; print(json.dumps(dict(os.environ)))"
    shell = {name: value for name, value in os.environ.items() if name != CLEARED_MARKER}
    return json.loads(subprocess.check_output([sys.executable, "-c", program], env=shell | variables))


@pytest.mark.parametrize("package", ["tests.campaigns", "bench"])
def test_settings_of_the_shell_are_cleared(package: str) -> None:
    assert not _environment_after_import(package, _SETTINGS).keys() & _SETTINGS.keys()


def test_children_keep_the_settings_that_a_test_gives_them() -> None:
    given = _SETTINGS | {CLEARED_MARKER: os.environ[CLEARED_MARKER]}
    assert _environment_after_import("tests.campaigns", given).items() >= _SETTINGS.items()


def test_every_test_control_is_inherited() -> None:
    source = "".join(path.read_text() for path in (ROOT / "tests").rglob("*.py"))
    controls = set(re.findall(r'^\w+(?:: Final)? = .*os\.environ\.get\("(\w+)"', source, re.MULTILINE))
    assert "KVSTORE_PREVIOUS" in controls
    assert controls <= _environment_after_import("tests", dict.fromkeys(controls, "1")).keys()


def test_local_servers_are_not_reached_through_a_proxy() -> None:
    environment = _environment_after_import("tests", {"http_proxy": "http://proxy", "no_proxy": "intranet"})
    assert environment["http_proxy"] == "http://proxy"
    assert {"127.0.0.1", "intranet"} <= set(environment["no_proxy"].split(","))

"""Tests for the wheel's contents, its declared dependencies and client-only installations."""

from __future__ import annotations

import io
import os
import re
import shutil
import subprocess
import sys
import tarfile
import tomllib
import zipfile
from collections.abc import Iterable
from contextlib import chdir, redirect_stdout
from email.message import Message
from email.parser import Parser
from importlib import metadata
from itertools import chain
from pathlib import Path

import pytest
from packaging.specifiers import SpecifierSet

import kvstore
from bench.rig.environment import ROOT
from kvstore.raft.engine import PYSYNCOBJ_VERSION
from tests.campaigns.oldest import lower_bounds
from tests.campaigns.verify.history import git
from tests.support.imports import imports, relative_path, sources, top_package
from tests.support.skips import needs_git

PYPROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())
PROJECT = PYPROJECT["project"]
EXTRAS, GROUPS = PROJECT["optional-dependencies"], PYPROJECT["dependency-groups"]
CLIENT_DEPENDENCIES = {"click", "msgspec"}
DEBIAN_12_PYTHON = "3.11.2"

# A preamble that hides all third-party packages except the client's dependencies.
HIDE_EXTRAS = f"""
import importlib.abc, sys

class Hidden(importlib.abc.MetaPathFinder):
    def find_spec(self, name, path, target=None):
        top = name.partition(".")[0]
        if top not in sys.stdlib_module_names and top not in {CLIENT_DEPENDENCIES | {"kvstore", "services"}}:
            raise ModuleNotFoundError(f"No module named {{name!r}}", name=name)

sys.meta_path.insert(0, Hidden())
"""


def run_without_extras(code: str, directory: Path) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-c", HIDE_EXTRAS + code],
        cwd=directory, env=os.environ | {"PYTHONPATH": str(ROOT)}, capture_output=True, text=True,
    )  # fmt: skip


def package_names(requirements: Iterable[str]) -> set[str]:
    """Return the normalised package names in `requirements`."""
    return {re.split(r"[^\w.-]", spec, maxsplit=1)[0].lower().replace("_", "-") for spec in requirements}


def source_files(*patterns: str) -> set[str]:
    return set(git(ROOT, "ls-files", "--cached", "--others", "--exclude-standard", *patterns).splitlines())


def build_wheel(project: str, tmp_path: Path) -> tuple[set[str], Message]:
    """Build a wheel through its sdist, in a checkout where shops have left secrets. Return its files and metadata."""
    checkout = tmp_path / "checkout"
    directories = ("kvstore", "services", "demo", "docs", "deploy/kvstore-shop")
    for name in directories:
        shutil.copytree(ROOT / name, checkout / name, ignore=shutil.ignore_patterns("__pycache__"))
    for name in ("pyproject.toml", "CHANGELOG.md", "LICENSE", "Procfile"):
        shutil.copy(ROOT / name, checkout / name)
    secrets = (".env", "data/secrets/KEY", "data/notes.txt", "my-shop/backup-keys", "my-shop/provider.py")
    for path in (checkout / directory / name for directory in (".", *directories) for name in secrets):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch()
    command = [sys.executable, "-m", "build", "--no-isolation", f"--outdir={tmp_path}", project]
    subprocess.run(command, cwd=checkout, check=True, capture_output=True)
    with tarfile.open(next(tmp_path.glob("*.tar.gz"))) as sdist:
        assert [name for name in sdist.getnames() if name.endswith(secrets)] == []
    with zipfile.ZipFile(next(tmp_path.glob("*.whl"))) as wheel:
        names = wheel.namelist()
        info = Parser().parsestr(wheel.read(next(name for name in names if name.endswith("/METADATA"))).decode())
    return {name for name in names if ".dist-info/" not in name}, info


@needs_git
def test_shop_wheel_contains_the_services_and_the_demo(tmp_path: Path) -> None:
    names, info = build_wheel("deploy/kvstore-shop", tmp_path)
    assert names == source_files("services", "demo") | {"demo/Procfile", "services/LICENSE"}
    assert info["Version"] == kvstore.__version__
    assert f"kvstore-raft[server]=={kvstore.__version__}" in info.get_all("Requires-Dist", [])


@needs_git
def test_store_wheel_contains_only_kvstore_and_the_manual(tmp_path: Path) -> None:
    names, info = build_wheel(".", tmp_path)
    manual = source_files("docs/*.md", "docs/*.webp", "CHANGELOG.md")
    assert names == source_files("kvstore") | {f"kvstore-manual/{name}" for name in manual}
    assert info["Version"] == kvstore.__version__
    assert info.get_all("Provides-Extra") == ["otel", "server"], (
        "code outside the wheel should use a dependency group, not an extra"
    )
    assert not re.search(r"\]\((?!https://)", str(info.get_payload())), "links must be absolute to work on PyPI"
    requirements = info.get_all("Requires-Dist", [])
    assert package_names(spec for spec in requirements if "extra ==" not in spec) == CLIENT_DEPENDENCIES
    assert f"pysyncobj=={PYSYNCOBJ_VERSION}; extra == 'server'" in requirements


def test_example_in_package_description_runs(tmp_path: Path) -> None:
    (program,) = re.findall(r"```python\n(.*?)```", PROJECT["readme"]["text"], re.DOTALL)
    with chdir(tmp_path), redirect_stdout(io.StringIO()) as output:
        exec(program, {})
    assert output.getvalue() == "2\n"


@needs_git
def test_services_and_deploy_files_do_not_mention_the_demo() -> None:
    command = ["git", "grep", "-IinE", "(^|[^a-z])demo([^a-z]|$)|sandbox", "--", "services", "deploy", ".dockerignore"]
    command.append(":!services/shared/overlay.py")  # mentions Jinja's sandbox, not the payment provider
    command.append(":!deploy/kvstore-shop")  # the distribution, which no server installs
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    assert (result.stdout, result.returncode) == ("", 1)


def pinned_versions() -> dict[str, str]:
    """Return the version of each package in constraints.txt."""
    lines = (ROOT / "constraints.txt").read_text().splitlines()
    return dict(line.lower().replace("_", "-").split("==") for line in lines if "==" in line)


def test_pinned_versions_support_debian_12_python() -> None:
    pinned = pinned_versions()
    incompatible = [
        f"{dist.name} {dist.version} needs Python {required}"
        for dist in metadata.distributions()
        if package_names([dist.name]) <= set(pinned)
        and DEBIAN_12_PYTHON not in SpecifierSet(required := dist.metadata.get("Requires-Python", ""))
    ]
    assert not incompatible, "constraints.txt must pin versions that support Debian 12's Python"


def test_every_declared_dependency_is_pinned() -> None:
    pinned = pinned_versions()
    assert package_names(chain(PROJECT["dependencies"], *EXTRAS.values(), *GROUPS.values())) <= set(pinned)
    assert f"pysyncobj=={pinned['pysyncobj']}" in EXTRAS["server"]


def test_every_runtime_dependency_has_a_lower_bound() -> None:
    runtime = chain(PROJECT["dependencies"], *EXTRAS.values(), GROUPS["shop"], GROUPS["traces"])
    assert package_names(lower_bounds()) == package_names(runtime)


@pytest.mark.parametrize(
    ("directory", "requirements"),
    [
        ("kvstore", EXTRAS["server"] + EXTRAS["otel"]),
        ("services", GROUPS["shop"] + GROUPS["traces"]),
        ("demo", GROUPS["shop"]),
    ],
)
def test_each_imported_package_is_a_declared_dependency(directory: str, requirements: list[str]) -> None:
    declared = package_names([*PROJECT["dependencies"], *requirements])
    distributions = metadata.packages_distributions()
    for path in sources(directory):
        for module in imports(path):
            name = top_package(module)
            if name in sys.stdlib_module_names or name in {"kvstore", "services", "demo"} or name not in distributions:
                continue
            assert package_names(distributions[name]) & declared, (
                f"{relative_path(path)} imports {name}, which is not declared"
            )


def test_client_and_its_commands_need_no_extra(tmp_path: Path) -> None:
    result = run_without_extras(
        """
import kvstore
from kvstore.cli.main import run

with kvstore.connect_sync("127.0.0.1:1", timeout_s=0.05) as kv:
    try:
        kv.get(b"k")
    except kvstore.Unavailable as error:
        print(error.code)
for command in (["get", "k"], ["range"], ["status"], ["lease", "list"]):
    print(run([*command, "--endpoints", "127.0.0.1:1", "--timeout", "0.05"]))
""",
        tmp_path,
    )
    assert result.stdout.split() == ["timeout", "3", "3", "3", "3"], result.stderr


def test_missing_extra_error_shows_install_command(tmp_path: Path) -> None:
    result = run_without_extras(
        """
import asyncio, kvstore
from kvstore.cli.main import run

async def main():
    async with kvstore.open_embedded("data"):
        pass

try:
    asyncio.run(main())
except kvstore.StartupError as error:
    print(error.code)
print(run(["--help"]))
print(run(["serve", "--name", "n1", "--data-dir", "d", "--listen", "127.0.0.1:1", "--client-listen", "127.0.0.1:2"]))
print(run(["dev", "--data-dir", "d"]), run(["backup", "file"]), run(["inspect", "."]))
""",
        tmp_path,
    )
    first, *_, serve, others = result.stdout.splitlines()
    assert (first, serve, others) == ("not_installed", "5", "5 5 5"), result.stderr
    assert result.stderr.count("error [not_installed]") == 4
    assert result.stderr.count(f" -m pip install 'kvstore-raft[server]=={metadata.version('kvstore-raft')}'") == 4
    assert list(tmp_path.iterdir()) == [], "no file should have been created"


@needs_git
def test_install_instructions_never_use_the_wrong_package_name() -> None:
    """On PyPI, `kvstore` is an unrelated project. Ours is kvstore-raft."""
    installs = r"\b(?:pip3?|pipx|uv|uvx|poetry|pdm|conda)\b[^\n`]{0,40}?\b(?:install|add|download|run)\b"
    options = r"""(?:[\s\\"'#]+[\w=<>.-]+){0,6}?[\s\\"'#]+"""  # also spans other packages and line breaks
    wrong_install_pattern = re.compile(
        rf"{installs}{options}kvstore(?![\w/-]|\.\w)|(?<![\w./-])kvstore\[[a-z$]|\buvx kvstore"
    )
    for example in (
        "pip install -U kvstore",
        "uv add a 'kvstore==2'",
        'pip install "\n  "kvstore',
        "`kvstore[server]`",
    ):
        assert wrong_install_pattern.search(example), example
    names = subprocess.run(["git", "ls-files"], cwd=ROOT, check=True, capture_output=True, text=True).stdout
    paths = [path for name in names.splitlines() if (path := ROOT / name).is_file() and path != Path(__file__)]
    texts = ((path, text) for path in paths if "kvstore" in (text := path.read_text(errors="replace")))
    assert [f"{path}: {match[0]}" for path, text in texts for match in wrong_install_pattern.finditer(text)] == []


def test_services_report_missing_dependencies(tmp_path: Path) -> None:
    """Outside the virtual environment, `python3 -m services` must not print a traceback."""
    result = run_without_extras('import runpy\nrunpy.run_module("services", run_name="__main__")', tmp_path)
    assert result.returncode == 1
    assert result.stderr.startswith("error [not_installed]: the package ")
    assert f"{ROOT}/.venv/bin/python" in result.stderr


@pytest.mark.parametrize(
    ("arguments", "unneeded"),
    [
        ("--help", "asyncio msgspec kvstore.cli.shared.options"),
        ("get --help", "kvstore.client.client kvstore.protocol.codec"),
        (
            "get k --endpoints 127.0.0.1:1 --timeout 0.01",
            "kvstore.api kvstore.backup kvstore.raft kvstore.server kvstore.state kvstore.client.sync "
            "kvstore.client.queue.typed kvstore.cli.cluster kvstore.cli.nodes",
        ),
    ],
)
def test_command_imports_only_what_it_needs(tmp_path: Path, arguments: str, unneeded: str) -> None:
    """Imports take nearly all the time of a short command."""
    result = run_without_extras(
        f"from kvstore.cli.main import run\nprint(run({arguments.split()}), *sys.modules)", tmp_path
    )
    code, *loaded = result.stdout.splitlines()[-1].split()
    assert code == ("0" if "--help" in arguments else "3"), result.stderr
    assert not set(loaded) & set(unneeded.split())

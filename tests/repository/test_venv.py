"""When `make` keeps or rebuilds `.venv`. `make verify NAME=newest` installs with other real Pythons."""

from __future__ import annotations

import fcntl
import os
import shutil
import subprocess
import sys
import sysconfig
import venv
import zipfile
from pathlib import Path

import pip
import pytest

from bench.rig.environment import ROOT
from tests.support.skips import needs_git

_VERSION = sysconfig.get_python_version()
_LIB = Path(f".venv/lib/python{_VERSION}")
_OWN_PACKAGE = _LIB / "site-packages/own-1.dist-info"
_EDITABLE = _LIB / "site-packages/_kvstore_raft.pth"
_RECORD = Path(".venv/created-by-make")
_ODD_NAME = """$HOME "a" `touch executed` it's #1 %s \\x"""


@pytest.fixture(autouse=True)
def checkout(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Work in a checkout with an installed environment, on a machine whose `python3` claims to be 3.99."""
    (tmp_path / "the original").mkdir()
    monkeypatch.chdir(tmp_path / "the original")
    shutil.copytree(ROOT / "deploy", "deploy", copy_function=shutil.copyfile)  # without modes, as from a ZIP
    for name in ("Makefile", "pyproject.toml", "constraints.txt"):
        shutil.copy(ROOT / name, name)
    Path("python3").write_text(f'#!/bin/sh\ncase $* in *_version*) echo 3.99 ;; *) {sys.executable} "$@" ;; esac')
    Path("python3").chmod(0o755)
    monkeypatch.setenv("PATH", os.pathsep.join([os.getcwd(), str(Path(sys.executable).parent), os.defpath]))
    for name in ("MAKEFLAGS", "MAKELEVEL", "PYTHON", "SUDO_USER"):
        monkeypatch.delenv(name, raising=False)
    venv.create(".venv", symlinks=True)
    _RECORD.touch()
    (_LIB / "site-packages/pip.py").touch()
    Path("ensurepip.py").touch()  # the real one takes seconds
    _EDITABLE.write_text(os.getcwd())
    Path(".venv/pip.log").write_text(
        "Installing collected packages: pip\n\x1b[2KSuccessfully installed pip\nCollecting own\n"
    )
    _OWN_PACKAGE.mkdir()
    (_OWN_PACKAGE / "METADATA").write_text("Name: own")
    Path(".venv/python-version").write_text(_VERSION)
    Path(".venv/installed-to-run").touch()


def install(*variables: str, goal: str = ".venv/installed-to-run") -> str:
    """Run make with a pip that fails, and return the output."""
    command = ["make", goal, "PIP=false", *variables]
    return subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True).stdout


def install_wheel() -> None:
    """Install a package with the real pip. Its command, `new`, prints the environment's path."""
    (_LIB / "site-packages/pip").symlink_to(Path(pip.__file__).parent)
    with zipfile.ZipFile("new-1-py3-none-any.whl", "w") as wheel:
        wheel.writestr("new.py", "import sys\ndef main(): print(sys.prefix)")
        wheel.writestr("new-1.dist-info/entry_points.txt", "[console_scripts]\nnew = new:main")
        wheel.writestr("new-1.dist-info/METADATA", "Metadata-Version: 2.1\nName: new\nVersion: 1")
        wheel.writestr("new-1.dist-info/WHEEL", "Wheel-Version: 1.0")
        wheel.writestr("new-1.dist-info/RECORD", "")
    subprocess.run(["sh", "deploy/venv.sh", "install", ".venv", "--no-index", "new"], check=True)


@needs_git
def test_git_does_not_convert_line_endings() -> None:
    command = ["git", "-c", "core.autocrlf=true", "cat-file", "--filters", "HEAD:deploy/venv.sh"]
    assert b"\r" not in subprocess.check_output(command, cwd=ROOT)


def test_working_environment_is_left_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTHON", "python3")  # other tools use this variable too
    assert "Installing" not in install()
    assert "Installing" not in install(f"PYTHON={sys.executable}")
    assert "missing or too old" in install("PYTHON=pyhton")
    assert _OWN_PACKAGE.exists()


def test_failure_with_an_untested_python_ends_with_advice() -> None:
    Path("pyproject.toml").write_text('"Programming Language :: Python :: 3.99",')
    os.utime(".venv/installed-to-run", (0, 0))
    last_lines = "\n".join(install("EMAIL=ann@example.com").splitlines()[-6:])
    assert f"no wheel for Python {_VERSION}" in last_lines
    assert "EMAIL=ann@example.com" in last_lines
    assert "PYTHON=python3\n" in last_lines
    assert _OWN_PACKAGE.exists()


def test_pip_settings_choose_the_source_but_not_the_destination(monkeypatch: pytest.MonkeyPatch) -> None:
    destinations = {"user": "1", "target": "other", "prefix": "other", "root": "other", "python": "other"}
    for name, value in destinations.items():
        monkeypatch.setenv(f"PIP_{name.upper()}", value)
    monkeypatch.setenv("PIP_FIND_LINKS", ".")
    install_wheel()
    assert (_LIB / "site-packages/new-1.dist-info").exists()


def test_commands_do_not_execute_the_folders_name(monkeypatch: pytest.MonkeyPatch) -> None:
    Path.cwd().rename(f"../{_ODD_NAME}")
    monkeypatch.setenv("PIP_FIND_LINKS", ".")
    install_wheel()
    Path("link").symlink_to(".venv/bin/new")
    assert subprocess.check_output(["./link"], text=True) == f"{Path.cwd()}/.venv\n"
    assert not Path("executed").exists()


def test_packages_are_built_under_a_plain_path() -> None:
    """setuptools fails if `sys.prefix` contains `$name` or `{name}`."""
    Path.cwd().rename("../sh$op{x}")
    (_LIB / "site-packages/pip.py").write_text("import sys; print(sys.prefix)")
    prefix = subprocess.check_output(["sh", "deploy/venv.sh", "install", ".venv"], text=True)
    assert not set(prefix) & set("${}")
    assert not Path(prefix.strip()).parent.exists()


def test_commands_of_other_tools_are_not_altered() -> None:
    script = Path(".venv/bin/tool")
    script.write_text(content := '#!/bin/sh\n\'\'\'exec\' "/opt/my tools/bin/python" "$0" "$@"\n')
    subprocess.run(["sh", "deploy/venv.sh", "install", ".venv"], check=True)
    assert script.read_text() == content


def test_make_does_not_execute_the_folders_name() -> None:
    Path.cwd().rename(f"../{_ODD_NAME}")
    assert "The installation failed" in install(f"RESTORE={Path.cwd()}/backups")
    Path(".venv/installed-to-run").touch()
    Path("services.py").write_text("import sys; print(sys.prefix)")
    assert install(goal="run") == f"{Path.cwd()}/.venv\n"
    assert not Path("executed").exists()


def test_folder_with_a_colon_is_rejected() -> None:
    Path.cwd().rename("../a:b")
    assert "contains a colon" in install()
    assert _OWN_PACKAGE.exists()


@pytest.mark.parametrize("is_link", [False, True])
@pytest.mark.parametrize("tool", ["venv", "uv"])
def test_users_environment_is_used_but_never_deleted(tool: str, is_link: bool) -> None:
    for name in ("created-by-make", "pip.log", "python-version", "installed-to-run"):
        Path(".venv", name).unlink(missing_ok=True)
    if tool == "uv":  # with --relocatable
        Path(".venv/pyvenv.cfg").write_text(Path(".venv/pyvenv.cfg").read_text().partition("command =")[0])
        Path(".venv/bin/activate").write_text("VIRTUAL_ENV=$(dirname $SCRIPT_PATH)")
    if is_link:
        Path(".venv").symlink_to(Path(".venv").rename("../elsewhere"))
    assert install().startswith("Installing")
    assert "make has no record of creating it" in install("PYTHON=python3")
    assert ("make has no record of creating it" in install(goal="clean")) != is_link
    assert Path("../elsewhere" if is_link else ".venv", _OWN_PACKAGE.relative_to(".venv")).exists()


def test_users_environment_without_an_interpreter_is_kept() -> None:
    for name in ("created-by-make", "pip.log", "bin/python"):
        Path(".venv", name).unlink()
    Path(".venv/bin/python").symlink_to("uninstalled")
    assert "make has no record of creating it" in install()
    assert _OWN_PACKAGE.exists()


def test_unrecorded_environment_that_must_be_rebuilt_says_what_to_do() -> None:
    _RECORD.unlink()
    assert "Installing" not in install()
    Path.cwd().rename("../renamed")
    assert "Move or delete it, then try again" in install()
    assert "Delete it if you no longer need it" in install(goal="clean")
    assert _OWN_PACKAGE.exists()
    shutil.rmtree(".venv")
    assert "Installing" in install()


def test_conda_environment_is_kept() -> None:
    _RECORD.unlink()
    Path(".venv/conda-meta").mkdir()
    Path(".venv/lib/python3.1").symlink_to(_LIB.name)
    assert "Error" not in install()
    assert "make has no record of creating it" in install("PYTHON=python3")
    assert _OWN_PACKAGE.exists()


def test_directory_that_is_no_virtual_environment_is_not_altered() -> None:
    shutil.rmtree(".venv")
    Path(".venv/bin").mkdir(parents=True)
    Path(".venv/bin/tool").touch()
    assert "make has no record of creating it" in install()
    assert list(Path(".venv").rglob("*")) == [Path(".venv/bin"), Path(".venv/bin/tool")]


@pytest.mark.parametrize(
    "missing",
    [
        pytest.param("bin/python pip.log pyvenv.cfg", id="half deleted"),
        pytest.param("bin/activate pip.log", id="half created"),
    ],
)
def test_own_environment_repairs_itself(missing: str) -> None:
    for name in missing.split():
        Path(".venv", name).unlink()
    assert "Installing" in install()
    assert not _OWN_PACKAGE.exists()
    assert "Removing" in install(goal="clean")
    assert not Path(".venv").exists()


def test_clean_deletes_only_what_can_be_rebuilt() -> None:
    kept = [Path(name, "file") for name in ("data/n1", "cluster.data", "my-shop/data", "certs", ".benchmarks")]
    deleted = [Path(name, "file") for name in ("build/site", "dist", ".mypy_cache", "kvstore/__pycache__")]
    for path in kept + deleted:
        path.parent.mkdir(parents=True)
        path.touch()
    install(goal="clean")
    assert [path for path in kept + deleted if path.exists()] == kept


@pytest.mark.skipif(not shutil.which("flock"), reason="needs flock")
@pytest.mark.parametrize(("lock", "is_link"), [("my-shop.lock", False), ("data/dev.lock", True)])
def test_container_keeps_the_environment_of_a_running_shop(lock: str, is_link: bool) -> None:
    """A container sees the folder under another path, and the shop's lock but none of its processes."""
    if is_link:
        Path(".venv").symlink_to(Path(".venv").rename("elsewhere"))
    Path.cwd().rename("../mounted")
    Path("data").mkdir()
    with open(lock, "w") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        assert "Stop the shop" in install()
        assert "Stop the shop" in install(goal="clean")
    assert _OWN_PACKAGE.exists()
    assert "Installing" in install()


def test_environment_in_use_is_not_rebuilt() -> None:
    with subprocess.Popen([shutil.copy("/bin/cat", _LIB)], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as shop:
        assert f"Stop the shop, or wait for make (processes: {shop.pid})" in install("PYTHON=python3")
    assert _OWN_PACKAGE.exists()


@pytest.mark.parametrize("is_link", [False, True])
def test_copy_gets_its_own_environment_while_the_original_runs(is_link: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    original = Path.cwd()
    if is_link:
        shared = Path(".venv").rename(original.with_name("shared"))
        venv.create(shared, symlinks=True)
        Path(".venv").symlink_to(shared)
    with subprocess.Popen([shutil.copy("/bin/cat", _LIB)], stdin=subprocess.PIPE):
        monkeypatch.chdir(shutil.copytree(original, original.with_name("the copy"), symlinks=True))
        assert "Installing" in install()
    assert not _EDITABLE.exists()
    assert str(Path.cwd()) in Path(".venv/bin/activate").read_text()
    assert (original / _EDITABLE).exists()


def test_environment_that_moved_before_the_store_was_installed_is_rebuilt_once() -> None:
    _EDITABLE.unlink()
    Path.cwd().rename("../renamed")
    assert "Deleting" in install()
    assert "Deleting" not in install()


def test_environment_is_rebuilt_if_it_imports_another_checkout() -> None:
    _EDITABLE.write_text(str(ROOT))
    assert "Deleting" in install()


def test_environment_is_rebuilt_after_pip_was_interrupted_while_writing() -> None:
    with Path(".venv/pip.log").open("a") as log:
        log.write("Installing collected packages: own\nERROR: Operation cancelled by user\n")
    assert "Installing" in install()
    assert not _OWN_PACKAGE.exists()


def test_environment_is_not_rebuilt_while_pip_is_writing() -> None:
    Path(".venv/pip.log").write_text("Installing collected packages: own\n")
    with Path(".venv/pip.log").open("a") as log, subprocess.Popen(["cat"], stdin=subprocess.PIPE, stdout=log):
        assert "is in use" in install()
    assert _OWN_PACKAGE.exists()


def test_environment_is_rebuilt_after_its_python_was_replaced() -> None:
    old_lib = _LIB.rename(".venv/lib/python3.0")
    assert "Installing" in install()
    assert not old_lib.exists()


def test_environment_is_rebuilt_for_the_requested_python() -> None:
    Path(".venv").symlink_to(Path(".venv").rename("elsewhere"))
    assert "Installing" in install("PYTHON=python3")
    assert not _OWN_PACKAGE.exists()


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root to give files to another user")
@pytest.mark.parametrize(
    ("command", "shop_owner", "is_rejected"),
    [
        ("shop", 1000, True),
        ("shop SUDO_USER=ann", 0, False),
        ("shop SUDO_USER=ann", None, True),
        ("shop SUDO_USER=ann RESTORE=backups", None, False),
        ("shop SUDO_USER=ann RESTORE=backups", 1000, True),
        ("run SUDO_USER=ann", 0, True),
        ("run", 1000, False),
        ("bench-deps SUDO_USER=ann", 1000, True),
        ("verify SUDO_USER=ann", 1000, False),
    ],
)
def test_root_in_a_users_checkout(command: str, shop_owner: int | None, is_rejected: bool) -> None:
    if shop_owner is not None:
        Path("my-shop").mkdir()
        os.chown("my-shop", shop_owner, -1)
    os.chown(".venv", 1000, -1)
    Path(".venv/python-version").unlink()
    goal, *variables = command.split()
    assert ("without sudo" in install(*variables, goal=goal)) == is_rejected
    assert Path(".venv/python-version").exists() != is_rejected


@pytest.mark.slow
def test_pip_is_added_to_an_environment_without_it() -> None:
    (_LIB / "site-packages/pip.py").unlink()
    Path("ensurepip.py").unlink()
    install()
    assert (_LIB / "site-packages/pip").is_dir()
    assert _OWN_PACKAGE.exists()

"""Tests that enforce the import layers and I/O boundaries of docs/architecture.md."""

from __future__ import annotations

import ast
import re
import subprocess
import sys
from graphlib import CycleError, TopologicalSorter
from itertools import count
from pathlib import Path

import pytest

from bench.rig.environment import ROOT
from tests.support.imports import imported_modules, imports, modules, relative_path, sources, top_package

# Finds imports in the source of a subprocess, which is only a string to the parser.
_SCRIPT_IMPORT = re.compile(r"\b(?:from|import) (tests[\w.]*\.test_\w+)")

# The packages that each package may import, besides itself. A file directly in kvstore/ or services/ counts as one.
# A single module of a package can be listed as "package.module".
LOWEST_LAYER = {"protocol", "shares", "work"}
SYSTEM_INTERFACES = {f"system.{name}" for name in ("env", "rate_limited_log", "shortage", "tls.transport")}
SYSTEM_INTERFACES |= {f"system.timing.{name}" for name in ("backoff", "countdown", "meters", "throttle")}
CERTIFICATES = {f"system.tls.{name}" for name in ("certificates", "trust", "x509")}
KVSTORE_LAYERS = {
    "protocol": set(),
    "shares": set(),
    "work": set(),
    "system": {"protocol"},
    "state": LOWEST_LAYER
    | {f"system.{name}" for name in ("checkpoint", "compactor", "damage_note", "files.disk", "manifest", "shortage")},
    "raft": LOWEST_LAYER | SYSTEM_INTERFACES,
    "backup": {"protocol", "system", "state"},
    "client": {"protocol", "system", "backup"},
    "redis": LOWEST_LAYER | {"system", "state", "raft.clocks", "client"},
    "console": {"protocol", "system", "client"},
    "server": LOWEST_LAYER
    | SYSTEM_INTERFACES
    | CERTIFICATES
    | {"system.monitoring_server", "system.pauses", "state", "raft", "backup", "redis.node.extension"},
    "embedded": {"protocol", "work", "system", "raft", "server", "client"},
    "cli": {"protocol", "system", "state", "raft", "backup", "server", "client", "console", "redis", ""},
    "unstable": {"protocol", "client", "embedded"}
    | {"backup.authentication", "backup.key_file", "backup.times", "system.tls.certificates", "system.tls.https"}
    | {"system.cancellation", "system.files.disk", "system.files.private"},
    "api": {"protocol", "client", "embedded"},
    "": {"api", "client", "system.installed"},
}
COMMON_PACKAGES = {"shared", "contracts"}
SERVICE_LAYERS = {
    "shared": set(),
    "contracts": {"shared"},
    "users": COMMON_PACKAGES,
    "orders": COMMON_PACKAGES,
    "pages": COMMON_PACKAGES,
    "admin": COMMON_PACKAGES | {"users", "orders", "pages"},
    "__main__": COMMON_PACKAGES | {"users", "orders", "pages", "admin"},
}
# The layers of services/orders/. Anything not listed is in the feature layer.
FEATURE_LAYER = 3
ORDER_SERVICE_LAYERS = {"records": 1, "providers.provider": 1, "rules": 2, "api": 4}
ORDER_SERVICE_LAYERS |= dict.fromkeys(("app", "worker", "jobs", "user_events", "command", "__main__"), 5)

NONDETERMINISTIC_MODULES = {
    "_thread",
    "concurrent",
    "datetime",
    "fcntl",
    "io",
    "mmap",
    "multiprocessing",
    "os",
    "pathlib",
    "random",
    "secrets",
    "select",
    "selectors",
    "shutil",
    "signal",
    "socket",
    "ssl",
    "subprocess",
    "tempfile",
    "threading",
    "time",
    "uuid",
}
PICKLE_MODULES = {"pickle", "_pickle", "cPickle", "cloudpickle", "dill", "marshal", "shelve"}


@pytest.mark.parametrize(("root", "layers"), [("kvstore", KVSTORE_LAYERS), ("services", SERVICE_LAYERS)])
def test_package_imports_only_from_lower_layers(root: str, layers: dict[str, set[str]]) -> None:
    module_paths = modules(root)
    packages = {name.split(".")[1] if "." in name else "" for name in module_paths}
    assert packages - {""} <= set(layers), f"these packages have no layer yet: {sorted(packages - set(layers))}"
    for name, path in module_paths.items():
        package = name.split(".")[1] if "." in name else ""
        for module in imported_modules(path, module_paths, with_types=True):
            target = module.removeprefix(root).removeprefix(".")
            allowed = {target, target.split(".")[0]} & (layers.get(package, set()) | {package})
            assert allowed, f"{relative_path(path)} imports {module}, which is not below {package or root}"


@pytest.mark.parametrize(("root", "packages"), [("kvstore", KVSTORE_LAYERS), ("services", SERVICE_LAYERS)])
def test_architecture_page_matches_layers(root: str, packages: dict[str, set[str]]) -> None:
    """docs/architecture.md must list each package in a higher layer than everything it may import."""
    page = (ROOT / "docs" / "architecture.md").read_text(encoding="utf-8")
    table = page.partition(f"### {root}/")[2].partition("\n#")[0]
    layers = {
        name.removesuffix(".py"): int(layer) for layer, name in re.findall(r"^\| (\d+) \| `(\S+)` \|", table, re.M)
    }
    assert set(layers) == {package or "__init__" for package in packages}
    for package, dependencies in packages.items():
        layer = layers.get(package or "__init__", 1)
        for name in dependencies:
            lower = layers.get(name.partition(".")[0] or "__init__", 1)
            assert lower < layer, f"architecture.md does not show {name} below {package}"


def find_import_cycle(root: str, *, by_directory: bool = True) -> list[str]:
    """Return modules or directories that form an import cycle, or an empty list.

    With `by_directory`, an import links the entries at which the two paths diverge: if `a/b/x.py` imports `a/c/d/y.py`,
    then `a/b` depends on `a/c`. Type-only imports count, except in the simulation, whose components refer back to the
    world that owns them.
    """
    module_paths = modules(root)
    graph = TopologicalSorter[str]()
    for name, path in module_paths.items():
        for module in imported_modules(path, module_paths, with_types="tests.campaigns.simulation" not in name):
            source, target = relative_path(path).split("/"), relative_path(module_paths[module]).split("/")
            depth = next(n for n in count(1) if source[:n] != target[:n]) if by_directory else None
            graph.add("/".join(source[:depth]), "/".join(target[:depth]))
    try:
        graph.prepare()
    except CycleError as error:
        return list(reversed(error.args[1]))
    return []


@pytest.mark.parametrize("root", ["kvstore", "services", "demo", "bench", "tests/support", "tests"])
def test_no_import_cycles(root: str) -> None:
    """Across tests/, only cycles between files count, because campaigns and tests share helpers."""
    assert find_import_cycle(root, by_directory=root != "tests") == []


@pytest.mark.parametrize("prefix", ["", "if TYPE_CHECKING: ", "def late(): "])
@pytest.mark.parametrize(
    ("imported", "expected"), [("x", {"a/b/c", "a/b/d"}), ("z", {"a/b/c", "a/b/d"}), ("none", set())]
)
def test_import_cycle_is_detected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, prefix: str, imported: str, expected: set[str]
) -> None:
    monkeypatch.setattr("tests.support.imports.ROOT", tmp_path)
    for name, text in {"c/x": "import a.b.d.y", "c/z": "", "d/y": f"{prefix}from a.b.c import {imported}"}.items():
        path = tmp_path / f"a/b/{name}.py"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
    assert set(find_import_cycle("a")) == expected
    assert bool(find_import_cycle("a", by_directory=False)) is (imported == "x")


def test_no_layer_of_orders_imports_a_higher_one() -> None:
    def layer(module: str) -> int:
        name = module.removeprefix("services.orders.")
        return ORDER_SERVICE_LAYERS.get(name, ORDER_SERVICE_LAYERS.get(top_package(name), FEATURE_LAYER))

    module_paths = modules("services/orders")
    for name, path in module_paths.items():
        for module in imported_modules(path, module_paths, with_types=True):
            assert layer(module) <= layer(name), f"{name} imports {module}, which is in a higher layer"


@pytest.mark.slow
@pytest.mark.parametrize("service", ["users", "orders", "pages"])
def test_service_loads_no_other_service(service: str) -> None:
    """Check the imports at run time, and look for module names in strings that could be imported later."""
    own_modules = [name for name in modules(f"services/{service}") if not name.endswith("__main__")]
    others = tuple(f"services.{name}" for name in ("users", "orders", "pages", "admin") if name != service)
    program = f"""
import contextlib, importlib, runpy, sys
for module, arguments in (("services.{service}", []), ("services", ["{service}"])):
    sys.argv[1:] = [*arguments, "--help"]
    with contextlib.suppress(SystemExit):
        runpy.run_module(module, run_name="__main__")
for name in {own_modules}:
    importlib.import_module(name)
print([name for name in sys.modules if name.startswith({others})])
"""
    output = subprocess.run(
        [sys.executable, "-c", program], cwd=ROOT, capture_output=True, text=True, check=True
    ).stdout
    assert (output.count("Usage:"), output.splitlines()[-1]) == (2, "[]")
    for path in sources(f"services/{service}", "services/shared", "services/contracts"):
        assert "a dynamic import" not in imports(path), relative_path(path)
        assert not any(f'"{other}' in path.read_text() for other in others), relative_path(path)


def test_examples_and_services_import_only_exported_api() -> None:
    for path in sources("services", "examples"):
        for module in imports(path):
            if top_package(module) != "kvstore" or module == "kvstore":
                continue
            if module.split(".")[1] == "unstable" and path.is_relative_to(ROOT / "services"):
                continue
            _, name, *deeper = module.split(".")
            is_module = (ROOT / "kvstore" / name).is_dir() or (ROOT / "kvstore" / f"{name}.py").is_file()
            assert not deeper, f"{relative_path(path)} imports {module}; it may only `import kvstore`"
            assert not is_module, f"{relative_path(path)} imports {module}; it may only `import kvstore`"


def test_top_level_packages_do_not_import_their_dependants() -> None:
    layers = ("kvstore", "services", "demo", "bench", "tests")
    for position, package in enumerate(layers):
        dependants = layers[position + 1 :]
        for path in sources(package):
            for module in imports(path, with_types=True):
                assert top_package(module) not in dependants, f"{relative_path(path)} imports {module}"


def test_nothing_imports_a_test_module() -> None:
    """Editing one test file must not break another."""
    test_modules = {name: path for name, path in modules("tests", "bench").items() if path.name.startswith("test_")}
    for path in sources("tests", "bench", "demo", "docs", "examples"):
        in_scripts = _SCRIPT_IMPORT.findall(path.read_text(encoding="utf-8"))
        imported = sorted({*imported_modules(path, test_modules, with_types=True), *in_scripts})
        assert not imported, f"{relative_path(path)} imports {imported}; move what they share to a module of its own"


def test_raft_server_and_state_do_io_only_through_env() -> None:
    for path in sources("kvstore/raft", "kvstore/server", "kvstore/state"):
        for module in imports(path):
            assert top_package(module) not in NONDETERMINISTIC_MODULES, (
                f"{relative_path(path)} imports {module}; use kvstore/system/env.py"
            )


def test_raft_server_and_state_never_call_open() -> None:
    for path in sources("kvstore/raft", "kvstore/server", "kvstore/state"):
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.Call) and isinstance(node.func, ast.Name):
                assert node.func.id != "open", (
                    f"{relative_path(path)}:{node.lineno} opens a file; use kvstore/system/env.py"
                )


def test_state_machine_is_pure() -> None:
    for path in sources("kvstore/state"):
        for module in imports(path):
            assert top_package(module) not in {"asyncio", "uvloop"}, f"{relative_path(path)} imports {module}"
            if path.name != "storage.py":
                assert top_package(module) != "rocksdict", (
                    f"{relative_path(path)} imports {module}; only storage.py may import it"
                )


def test_only_the_engine_uses_pysyncobj() -> None:
    engine = ROOT / "kvstore/raft/engine.py"
    for path in sources("kvstore", "services"):
        if path == engine:
            continue
        for module in imports(path):
            assert top_package(module) != "pysyncobj", (
                f"{relative_path(path)} imports {module}; only raft/engine.py may import it"
            )
        assert "_SyncObj__" not in path.read_text(), f"{relative_path(path)} accesses a private pysyncobj attribute"


def test_nothing_is_pickled() -> None:
    for path in sources("kvstore", "services", "demo", "bench"):
        for module in imports(path):
            assert top_package(module) not in PICKLE_MODULES, f"{relative_path(path)} imports {module}"


def test_core_mentions_redis_only_in_extension_points_and_wire_types() -> None:
    core_files = [path for path in sources("kvstore") if path.relative_to(ROOT).parts[1] not in ("redis", "cli")]
    mentions = {str(path.relative_to(ROOT / "kvstore")) for path in core_files if "redis" in path.read_text().lower()}
    assert mentions <= {"server/assembly.py", "state/extension.py", "protocol/model.py"}

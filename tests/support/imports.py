"""Static analysis of the imports between modules, including imports inside functions."""

from __future__ import annotations

import ast
import functools
from collections.abc import Iterator
from pathlib import Path

from bench.rig.environment import ROOT


def sources(*directories: str) -> list[Path]:
    return [path for directory in directories for path in sorted((ROOT / directory).rglob("*.py"))]


def relative_path(path: Path) -> str:
    return path.relative_to(ROOT).as_posix()


def imports(path: Path, with_types: bool = False) -> tuple[str, ...]:
    """Return the dotted names that a file imports at runtime. `from a import b` yields both `a` and `a.b`.

    `with_types` includes the imports under `if TYPE_CHECKING`.
    """
    all_names, runtime_names = _parse_imports(path)
    return all_names if with_types else runtime_names


@functools.cache
def _parse_imports(path: Path) -> tuple[tuple[str, ...], tuple[str, ...]]:
    source = path.read_text(encoding="utf-8")
    tree = ast.parse(source, str(path))
    all_names = tuple(_imports(path, source, tree, with_types=True))
    if "TYPE_CHECKING" not in source:
        return all_names, all_names
    return all_names, tuple(_imports(path, source, tree, with_types=False))


def _imports(path: Path, source: str, tree: ast.AST, with_types: bool) -> Iterator[str]:
    package = path.relative_to(ROOT).parent.parts
    for node in _statements(tree, with_types):
        if isinstance(node, ast.Import):
            for alias in node.names:
                yield alias.name
        elif isinstance(node, ast.ImportFrom):
            base = package[: len(package) - node.level + 1] if node.level else ()
            module = ".".join((*base, *([node.module] if node.module else [])))
            yield module
            for alias in node.names:
                yield f"{module}.{alias.name}"
    if "__import__" in source or "import_module" in source:
        for node in ast.walk(tree):
            if isinstance(node, ast.Call) and ast.unparse(node.func) in {"__import__", "importlib.import_module"}:
                argument = node.args[0]
                yield (str(argument.value) if isinstance(argument, ast.Constant) else "a dynamic import")


def _statements(node: ast.AST, with_types: bool) -> Iterator[ast.AST]:
    for child in ast.iter_child_nodes(node):
        if not with_types and isinstance(child, ast.If) and ast.unparse(child.test) == "TYPE_CHECKING":
            child.body = []
        if isinstance(child, ast.stmt | ast.excepthandler | ast.match_case):
            yield child
            yield from _statements(child, with_types)


def top_package(module: str) -> str:
    return module.split(".")[0]


def modules(*packages: str) -> dict[str, Path]:
    """Map the dotted name of each module in `packages` to its file."""
    return {
        ".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__"): path
        for path in sources(*packages)
    }


def imported_modules(path: Path, known: dict[str, Path], *, with_types: bool = False) -> set[str]:
    """Return the `known` modules that a file imports. `from a import b` means `a.b` if that is a module, else `a`."""
    names = set(imports(path, with_types))
    candidates = {module for module in names if module in known and known[module] != path}
    return {
        module
        for module in candidates
        if known[module].name != "__init__.py"
        or not any(name.startswith(f"{module}.") and name in known for name in names)
    }

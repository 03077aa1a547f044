"""Tools for temporarily removing one rule from the product, to prove that the checks detect its absence.

Most mutants imitate a plausible mistake. `Patches.rewrite` replaces a unique fragment of a function's source and
recompiles the function in its module. If the fragment no longer matches, it raises `OutdatedMutant` rather than
silently doing nothing.

Classes and modules stay patched for the duration of `Mutant.applied`. Mutants cannot be combined.
"""

from __future__ import annotations

import inspect
import re
import textwrap
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from types import FunctionType, ModuleType
from typing import Any, NamedTuple


class OutdatedMutant(Exception):
    """The code that a mutant patches has changed. Review the rule and update the mutant."""


class Patches:
    """Changes to classes and modules, which `undo` reverts in reverse order."""

    def __init__(self) -> None:
        self._undo: list[Callable[[], None]] = []

    def replace(self, owner: type | ModuleType, name: str, value: Any) -> None:
        if name not in vars(owner):
            raise OutdatedMutant(f"{owner.__name__} no longer defines {name}")
        self._undo.append(partial(setattr, owner, name, vars(owner)[name]))
        setattr(owner, name, value)

    def override(self, owner: type, name: str, value: Any) -> None:
        """Override an inherited attribute until `undo`."""
        if name in vars(owner) or not hasattr(owner, name):
            raise OutdatedMutant(f"{owner.__name__} no longer inherits {name}")
        self._undo.append(partial(delattr, owner, name))
        setattr(owner, name, value)

    def rewrite(
        self, owner: type | ModuleType, name: str, *changes: tuple[str, str], imported_by: tuple[ModuleType, ...] = ()
    ) -> None:
        """Apply (old, new) replacements to the source of a function, method or property getter.

        Each old fragment must occur exactly once, indented relative to the `def`. `imported_by` lists other modules
        that have imported the function and must be patched too.
        """
        attribute = vars(owner).get(name)
        if attribute is None:
            raise OutdatedMutant(f"{owner.__name__} no longer defines {name}")
        function = _unwrap(attribute)
        replacement = _wrap_like(attribute, _recompile(function, changes, f"{owner.__name__}.{name}"))
        for target in (owner, *imported_by):
            self.replace(target, name, replacement)

    def undo(self) -> None:
        while self._undo:
            self._undo.pop()()


def _unwrap(attribute: Any) -> FunctionType:
    function = attribute.fget if isinstance(attribute, property) else getattr(attribute, "__func__", attribute)
    assert isinstance(function, FunctionType), attribute
    return function


def _wrap_like(original: Any, function: FunctionType) -> Any:
    if isinstance(original, property):
        return property(function)
    if isinstance(original, (staticmethod, classmethod)):
        return type(original)(function)
    return function


def _recompile(function: FunctionType, changes: tuple[tuple[str, str], ...], qualified_name: str) -> FunctionType:
    source = textwrap.dedent(inspect.getsource(function))
    def_match = re.search(r"^(async )?def ", source, re.MULTILINE)
    assert def_match is not None
    source = source[def_match.start() :]  # drop the decorators
    for old, new in changes:
        if source.count(old) != 1:
            raise OutdatedMutant(
                f"{qualified_name} contains this fragment {source.count(old)} times instead of once: {old!r}"
            )
        source = source.replace(old, new)
    free_vars = function.__code__.co_freevars
    if free_vars not in ((), ("__class__",)):
        raise OutdatedMutant(f"{qualified_name} is a closure over {free_vars}")
    indented = textwrap.indent(source, "    ")
    factory_source = f"def make(__class__):\n{indented}\n    return {function.__name__}\n"
    code = compile(
        "from __future__ import annotations\n" + factory_source,
        f"<mutant of {qualified_name}>",
        "exec",
        dont_inherit=True,
    )
    namespace: dict[str, Any] = {}
    exec(code, function.__globals__, namespace)
    owner = function.__closure__[0].cell_contents if function.__closure__ else None
    recompiled = namespace["make"](owner)
    assert isinstance(recompiled, FunctionType)
    return recompiled


class Mutant(NamedTuple):
    """A patch that removes the rule with id `rule` in docs/develop/raft.md.

    `aim` names the preset in `aims.AIMS` that exercises the rule. It is empty if ordinary runs do so often enough.
    """

    name: str
    rule: str
    patch: Callable[[Patches], None]
    aim: str = ""

    @contextmanager
    def applied(self) -> Iterator[None]:
        patches = Patches()
        try:
            self.patch(patches)
            yield
        finally:
            patches.undo()


class Catalogue:
    def __init__(self) -> None:
        self.mutants: list[Mutant] = []

    def mutant(self, rule: str, *, aim: str = "") -> Callable[[Callable[[Patches], None]], Callable[[Patches], None]]:
        """Register the decorated function as a mutant under its own name."""

        def register(patch: Callable[[Patches], None]) -> Callable[[Patches], None]:
            assert patch.__doc__, f"{patch.__name__} needs a docstring"
            self.mutants.append(Mutant(patch.__name__, rule, patch, aim))
            return patch

        return register

"""The tools that make a mutant: they take one rule out of the product, and put it back afterwards.

A mutant proves that the checks can fail, because a run with it must end in a violation. While `applied`
lasts, classes and modules of the product are changed. Everything built meanwhile, such as a node that starts,
works by the changed rules.

Most mutants are an edit that somebody might make by mistake. `Patches.rewrite` takes the source of a function, replaces
a passage that must occur exactly once, and compiles the function again in its module. So a mutant is the smallest
change that removes its rule. If the passage has changed, the mutant fails loudly (`Outdated`) instead of doing nothing.

Mutants do not choose faults, run anything, or combine with each other.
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


class Outdated(Exception):
    """The product's code has changed since this mutant was written. Read the rule again, then mend the mutant."""


class Patches:
    """Changes to classes and modules. `undo` takes them back in reverse order."""

    def __init__(self) -> None:
        self._undo: list[Callable[[], None]] = []

    def replace(self, owner: type | ModuleType, name: str, value: Any) -> None:
        """Set `owner.name` to `value` until `undo`."""
        if name not in vars(owner):
            raise Outdated(f"{owner.__name__} has no {name} of its own any more")
        self._undo.append(partial(setattr, owner, name, vars(owner)[name]))
        setattr(owner, name, value)

    def override(self, owner: type, name: str, value: Any) -> None:
        """Do the same with a name that `owner` inherits."""
        if name in vars(owner) or not hasattr(owner, name):
            raise Outdated(f"{owner.__name__} does not inherit {name} any more")
        self._undo.append(partial(delattr, owner, name))
        setattr(owner, name, value)

    def rewrite(
        self, owner: type | ModuleType, name: str, *changes: tuple[str, str], also: tuple[ModuleType, ...] = ()
    ) -> None:
        """Replace passages of a function, a method or a property's getter. Each passage must occur exactly once. Write
        its lines as they stand in the function, indented relative to its `def`. `also`: other modules that hold the
        function under the same name."""
        kept = vars(owner).get(name)
        if kept is None:
            raise Outdated(f"{owner.__name__} has no {name} of its own any more")
        function = _function_of(kept)
        changed = _wrap_like(kept, _rewritten(function, changes, f"{owner.__name__}.{name}"))
        for place in (owner, *also):
            self.replace(place, name, changed)

    def undo(self) -> None:
        while self._undo:
            self._undo.pop()()


def _function_of(kept: Any) -> FunctionType:
    function = kept.fget if isinstance(kept, property) else getattr(kept, "__func__", kept)
    assert isinstance(function, FunctionType), kept
    return function


def _wrap_like(kept: Any, function: FunctionType) -> Any:
    if isinstance(kept, property):
        return property(function)
    if isinstance(kept, (staticmethod, classmethod)):
        return type(kept)(function)
    return function


def _rewritten(function: FunctionType, changes: tuple[tuple[str, str], ...], what: str) -> FunctionType:
    source = textwrap.dedent(inspect.getsource(function))
    begins = re.search(r"^(async )?def ", source, re.MULTILINE)
    assert begins is not None
    source = source[begins.start() :]  # drop the decorators
    for old, new in changes:
        if source.count(old) != 1:
            raise Outdated(f"{what} holds this passage {source.count(old)} times, not once: {old!r}")
        source = source.replace(old, new)
    free = function.__code__.co_freevars
    if free not in ((), ("__class__",)):
        raise Outdated(f"{what} is a closure over {free}")
    indented = textwrap.indent(source, "    ")
    maker = f"def make(__class__):\n{indented}\n    return {function.__name__}\n"
    code = compile("from __future__ import annotations\n" + maker, f"<mutant of {what}>", "exec", dont_inherit=True)
    made: dict[str, Any] = {}
    exec(code, function.__globals__, made)
    owner = function.__closure__[0].cell_contents if function.__closure__ else None
    changed = made["make"](owner)
    assert isinstance(changed, FunctionType)
    return changed


class Mutant(NamedTuple):
    """One rule taken out. `rule` is its id in docs/develop/raft.md. `aim` names the settings that lead to the situation
    in which the rule matters (`aims.AIMS`). If it is empty, the runs of a campaign get there often enough."""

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
    """Collects the mutants. Each is a function, and its docstring says what the mutant does."""

    def __init__(self) -> None:
        self.mutants: list[Mutant] = []

    def mutant(self, rule: str, *, aim: str = "") -> Callable[[Callable[[Patches], None]], Callable[[Patches], None]]:
        """Decorate the function that makes the patch. Its name is the name of the mutant."""

        def declare(patch: Callable[[Patches], None]) -> Callable[[Patches], None]:
            assert patch.__doc__, f"{patch.__name__} does not say what it does"
            self.mutants.append(Mutant(patch.__name__, rule, patch, aim))
            return patch

        return declare

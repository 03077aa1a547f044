"""The faults: small changes to one function each. `mutmut` makes them from the source.

A mutant is stored as a place in the source and the new text for it. Changes that prove nothing are left out: to texts
for people, to log lines, and to code that runs only when a module is imported (default values and decorators).
"""

from __future__ import annotations

import ast
import hashlib
from bisect import bisect_right
from collections import Counter
from collections.abc import Iterator
from contextlib import chdir
from pathlib import Path

import libcst
import msgspec
from msgspec import Struct
from mutmut.mutation.file_mutation import Mutation, create_mutations

from tests.support.imports import ROOT

_Place = tuple[int, int]  # line from 1, column from 0


class Mutant(Struct, frozen=True):
    """One fault. In `function`, the text `was` from `start` to `end` is replaced by `text`. `first` and `last` are the
    lines of the statement around it. `number` distinguishes equal changes in one function."""

    module: str
    function: str
    start: _Place
    end: _Place
    text: str
    was: str
    becomes: str
    first: int
    last: int
    number: int = 1

    @property
    def key(self) -> str:
        """The name of the fault. It stays the same when other lines change."""
        return "\n".join((self.module, self.function, self.was, self.becomes, str(self.number)))

    def rank(self, seed: int) -> bytes:
        """Return the place in the random order. It depends only on the seed and this mutant."""
        return hashlib.blake2b(f"{seed}\n{self.key}".encode(), digest_size=16).digest()

    def applied(self, source: str) -> str:
        """Return the module's source with this fault."""
        lines = source.splitlines(keepends=True)
        (first, left), (last, right) = self.start, self.end
        changed = lines[first - 1][:left] + self.text + lines[last - 1][right:]
        return "".join((*lines[: first - 1], changed, *lines[last:]))


class _Function(Struct, frozen=True):
    name: str
    start: _Place  # start of its body
    end: _Place


def mutants_of(module: str, source: str) -> list[Mutant]:
    """Return all mutants of a module, in the order of the source."""
    tree = ast.parse(source)
    functions, statements = list(_functions(tree)), _statements(tree)
    with chdir(ROOT):  # `mutmut` looks for its settings in the working directory
        parsed, mutations, _, _ = create_mutations(module, _without_decorators(tree, source))
    lines, starts = source.splitlines(), [function.start for function in functions]
    seen: Counter[str] = Counter()
    mutants = []
    for mutation in mutations:
        span = mutation.source_span
        if span is None or not _says_something(mutation):
            continue
        start, end = (span.start_line, span.start_column), (span.end_line, span.end_column)
        at = bisect_right(starts, start) - 1
        if at < 0 or end > functions[at].end:
            continue
        first, last, indent = _around(statements, start, end)
        if lines[first - 1].lstrip().startswith("log."):
            continue
        text = parsed.code_for_node(_without_outer_brackets(mutation)).strip().replace("\n", "\n" + " " * indent)
        if _text_at(source, start, end).startswith(" "):
            text = " " + text
        mutant = Mutant(module, functions[at].name, start, end, text, "", "", first, last)
        was, becomes = _changed(source, mutant.applied(source), first, last)
        mutant = msgspec.structs.replace(mutant, was=was, becomes=becomes)
        seen[mutant.key] += 1
        mutants.append(msgspec.structs.replace(mutant, number=seen[mutant.key]))
    return mutants


def _functions(tree: ast.Module) -> Iterator[_Function]:
    """Return functions and methods. Inner functions belong to the outermost one."""
    for node in tree.body:
        inner = node.body if isinstance(node, ast.ClassDef) else [node]
        for function in inner:
            if isinstance(function, (ast.FunctionDef, ast.AsyncFunctionDef)):
                name = f"{node.name}.{function.name}" if isinstance(node, ast.ClassDef) else function.name
                body = function.body[0]
                end = (function.end_lineno or 0, function.end_col_offset or 0)
                yield _Function(name, (body.lineno, body.col_offset), end)


def _statements(tree: ast.Module) -> list[tuple[_Place, _Place]]:
    """Return the place of each statement, without the statements inside it."""
    found = []
    for node in ast.walk(tree):
        if isinstance(node, ast.stmt):
            body = getattr(node, "body", None)
            end = (node.end_lineno or 0, node.end_col_offset or 0)
            if isinstance(body, list):
                end = (body[0].lineno, body[0].col_offset)
            found.append(((node.lineno, node.col_offset), end))
    return sorted(found)


def _around(statements: list[tuple[_Place, _Place]], start: _Place, end: _Place) -> tuple[int, int, int]:
    """Return the first line, the last line and the indentation of the innermost statement around a place."""
    for at in range(bisect_right(statements, (start, (1 << 30, 0))) - 1, -1, -1):
        if statements[at][1] >= end:
            (first, indent), (last, _) = statements[at]
            return first, last, indent
    return start[0], end[0], 0


def _without_outer_brackets(mutation: Mutation) -> libcst.CSTNode:
    """Return the new node without outer brackets. The brackets of the old node are outside its place,
    and stay in the source."""
    old, new = mutation.original_node, mutation.mutated_node
    count = len(getattr(old, "lpar", ()))
    if not count or not hasattr(new, "lpar"):
        return new
    return new.with_changes(lpar=new.lpar[count:], rpar=new.rpar[: len(new.rpar) - count])


def _text_at(source: str, start: _Place, end: _Place) -> str:
    lines = source.splitlines()[start[0] - 1 : end[0]]
    lines[-1] = lines[-1][: end[1]]
    return "\n".join(lines)[start[1] :]


def _without_decorators(tree: ast.Module, source: str) -> str:
    """Return the source without decorators. `mutmut` leaves decorated functions out, but properties matter as
    much as other functions."""
    lines = source.splitlines()
    for node in ast.walk(tree):
        for decorator in getattr(node, "decorator_list", []):
            for at in range(decorator.lineno - 1, decorator.end_lineno):
                lines[at] = ""
    return "\n".join(lines) + "\n"


def _says_something(mutation: Mutation) -> bool:
    """Return whether a test should notice this change. Not for a text that people read, because a test would
    only repeat its words. Also not if an omitted positional argument moves the others up: the type checker and
    any test would find that."""
    old, new = mutation.original_node, mutation.mutated_node
    if isinstance(old, libcst.SimpleString):
        return not _is_for_people(old)
    if isinstance(old, libcst.Call) and isinstance(new, libcst.Call):
        at, gone = next((at, one) for at, one in enumerate([*old.args, None]) if one is None or one not in new.args)
        if gone is None:
            return True
        is_last = all(after.keyword for after in old.args[at + 1 :])
        is_left_out = len(new.args) < len(old.args)
        return not _is_for_people(gone.value) and (not is_left_out or gone.keyword is not None or is_last)
    return True


def _is_for_people(node: libcst.BaseExpression) -> bool:
    """Return whether this text contains a space. Keys and codes do not."""
    if isinstance(node, libcst.ConcatenatedString):
        return True
    if isinstance(node, libcst.FormattedString):
        return any(isinstance(part, libcst.FormattedStringText) and " " in part.value for part in node.parts)
    return isinstance(node, libcst.SimpleString) and " " in node.value


def _changed(source: str, mutated: str, first: int, last: int) -> tuple[str, str]:
    """Return the lines that differ, before and after the change, each joined to one line."""
    old = source.splitlines()[first - 1 : last]
    new = mutated.splitlines()[first - 1 : last + len(mutated.splitlines()) - len(source.splitlines())]
    while old and new and old[0] == new[0]:
        del old[0], new[0]
    while old and new and old[-1] == new[-1]:
        del old[-1], new[-1]
    return " ".join(line.strip() for line in old), " ".join(line.strip() for line in new)


def read_mutants(root: Path, modules: tuple[str, ...], kept: Path) -> list[Mutant]:
    """Return the mutants of several modules. Making them takes some seconds for each module, so `kept` is a folder that
    stores them by the hash of their source."""
    kept.mkdir(parents=True, exist_ok=True)
    found = []
    for module in modules:
        source = (root / module).read_text()
        place = kept / f"{hashlib.blake2b(f'{module} {source}'.encode(), digest_size=16).hexdigest()}.json"
        if not place.exists():
            place.write_bytes(msgspec.json.encode(mutants_of(module, source)))
        found += msgspec.json.decode(place.read_bytes(), type=list[Mutant])
    return found

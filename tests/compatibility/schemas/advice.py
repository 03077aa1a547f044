"""Checks schema changes against their declarations, and says what to do about each problem."""

from __future__ import annotations

import re
from collections.abc import Container, Iterable, Iterator, Mapping
from typing import Final

from services.orders.migrations import MIGRATIONS as ORDER_STEPS
from services.shared.store.migrations import Release
from services.users.migrations import MIGRATIONS as USER_STEPS
from tests.compatibility.schemas.comparison import Change, Risk
from tests.support.imports import sources

HOW_TO_DECLARE: Final = """
Declare changes in tests/compatibility/schemas/declared.py, and do not regenerate the listing. If a change cannot harm
the last release, add it to HARMLESS with the reason. The pages have no gate, so their cookies allow only such changes.
A type that is never stored or sent also belongs in INTERNAL in discovery.py.
See "How to change a record" in CONTRIBUTING.md."""
_HOW_TO_GATE: Final = "Write it only after `is_enabled` or `require` of the next `Release`, and add it to GATED."


def check_changes(
    changes: Iterable[Change], always_written: Container[str], gated: Mapping[str, Release], harmless: Mapping[str, str]
) -> Iterator[str]:
    """Yield advice on each change that is undeclared, or that its gate cannot make safe."""
    unused = {*gated, *harmless}
    for name, risk, detail in changes:
        unused.discard(name)
        if harmless.get(name):
            continue
        problem = f'"{name}" {risk.value}. {detail}'.strip()
        if not risk.can_be_gated:
            yield problem
        elif name not in gated:
            yield f"{problem} {_HOW_TO_GATE}"
        elif risk is Risk.REJECTED_FIELD and name in always_written:
            yield f"{problem} Its default is written despite the gate: set `omit_defaults=True`, or default to `UNSET`."
    for name in sorted(unused):
        yield f'"{name}" is declared, but is not a change since the last release. Correct its name, or remove it.'


def check_gate(name: str, gate: Release, last_version: str) -> str | None:
    """Return advice if the gate cannot protect this change. Only the feature's own test can prove that it does."""
    steps_by_service = {migrations.service: migrations.steps for migrations in (ORDER_STEPS, USER_STEPS)}
    steps = steps_by_service[gate.service]
    package = name.partition(".")[0]
    if _parse_version(gate.version) <= _parse_version(last_version):
        return f'The gate of "{name}" is already enabled in {last_version}. Add a `Release` for the next version.'
    if package in steps_by_service and package != gate.service:
        return f'The gate of "{name}" belongs to another service. Use the `Release` of the {package} service.'
    if gate not in steps:
        return f'The gate of "{name}" is never enabled. Add it to `MIGRATIONS` in its service.'
    has_migrations = gate is not steps[-1]
    if not has_migrations and not _is_consulted(gate):
        return f'No code checks the gate of "{name}". Call its `is_enabled` or `require` before the write.'
    return None


def _parse_version(version: str) -> list[int]:
    return [int(part) for part in version.split(".")]


def _is_consulted(gate: Release) -> bool:
    name = "RELEASE_" + gate.version.removesuffix(".0").replace(".", "_")
    call = re.compile(rf"{name}\.(is_enabled|require)\(")
    return any(call.search(path.read_text()) for path in sources(f"services/{gate.service}"))

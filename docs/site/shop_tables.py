"""Generates the tables in docs/shop/ from the services' code."""

from __future__ import annotations

import enum
import re
from typing import Any, Final

import click

from services.__main__ import main as commands
from services.admin.audit.findings import CODES
from services.admin.audit.run import audit as _declares_them_all  # noqa: F401
from services.contracts.states import MACHINES
from services.orders.jobs import DEAD_LETTER_REASONS
from services.shared.problems import PROBLEMS
from tests.support.shop.openapi import documents

_METHODS: Final = ("get", "post", "put", "patch", "delete")


def states() -> str:
    parts = []
    for machine in MACHINES:
        lines = ["| from | event | to | only if | in the same transaction |", "|---|---|---|---|---|"]
        for one in machine.transitions:
            source = f"`{one.source}`" if one.source is not None else ""
            event = one.event.replace("_", " ")
            lines.append(f"| {source} | {event} | `{one.target}` | {one.guard} | {one.effects} |")
        parts.append(f"**{machine.noun.capitalize()}**\n\n" + "\n".join(lines))
    return "\n\n".join(parts)


def _endpoints_of(document: dict[str, Any]) -> str:
    lines = ["| endpoint | summary | access | headers |", "|---|---|---|---|"]
    for tag in document["tags"]:
        for path, operations in document["paths"].items():
            for method in _METHODS:
                operation = operations.get(method)
                if operation is not None and tag["name"] in operation["tags"]:
                    what = f"`{method.upper()} {path}`"
                    lines.append(f"| {what} | {operation['summary']} | {_who(operation)} | {_headers(operation)} |")
    return "\n".join(lines)


def _who(operation: dict[str, Any]) -> str:
    role = re.search(r"For (staff|admin)\.$", operation.get("description", ""))
    if role is not None:
        return role[1]
    if "token of a subscription" in operation.get("description", ""):
        return "subscription, admin"
    return "signed in" if operation["security"] and {} not in operation["security"] else "anyone"


def _headers(operation: dict[str, Any]) -> str:
    found = {one["name"]: one["required"] for one in operation["parameters"] if one["in"] == "header"}
    said = []
    if "Idempotency-Key" in found:
        said.append("key")
    if "If-Match" in found:
        said.append("If-Match required" if found["If-Match"] else "If-Match")
    return ", ".join(said)


def problems() -> str:
    lines = ["| code | status | title | retryable |", "|---|---|---|---|"]
    for code, kind in sorted(PROBLEMS.items(), key=lambda item: (item[1].status, item[0])):
        lines.append(f"| `{code}` | {kind.status} | {kind.title} | {'yes' if kind.retryable else ''} |")
    return "\n".join(lines)


def reasons() -> str:
    lines = ["| dead letter code | meaning |", "|---|---|"]
    return "\n".join([*lines, *(f"| `{code}` | {meaning} |" for code, meaning in DEAD_LETTER_REASONS.items())])


def options(*commands_of_page: str) -> str:
    """Return a table that lists each option once, with the commands that accept it."""
    found: dict[str, tuple[click.Option, list[str]]] = {}
    for name in commands_of_page:
        for option in commands.get_command(click.Context(commands), name).params:
            assert isinstance(option, click.Option)
            if not option.hidden:
                found.setdefault(_spelt(option), (option, []))[1].append(name)
    lines = ["| option | commands | default | description |", "|---|---|---|---|"]
    for spelt, (option, names) in found.items():
        of = "all" if len(names) == len(commands_of_page) else ", ".join(names)
        help_text = option.help or ""
        if option.envvar:
            variables = [option.envvar] if isinstance(option.envvar, str) else option.envvar
            help_text = f"{help_text} Environment: {', '.join(f'`{name}`' for name in variables)}.".strip()
        lines.append(f"| {spelt} | {of} | {_default(option, names)} | {help_text} |")
    table = "\n".join(lines)
    # Omit the "commands" column for a single command.
    return table if len(commands_of_page) > 1 else re.sub(r"(?m)^(\|[^|]*)\|[^|]*", r"\1", table)


def checks() -> str:
    """Return a table of the auditor's checks, sorted by code."""
    lines = ["| code | what must hold |", "|---|---|"]
    return "\n".join([*lines, *(f"| `{code}` | {proves} |" for code, proves in sorted(CODES.items()))])


def _spelt(option: click.Option) -> str:
    return " ".join(f"`{name}`" for name in (*option.opts, *option.secondary_opts))


def _default(option: click.Option, names: list[str]) -> str:
    """Format an option's default, listing each distinct value if the commands differ."""
    if isinstance(option.show_default, str):
        return option.show_default
    if option.secondary_opts:
        return "on" if option.default else "off"
    defaults = []
    for name in names:
        command = commands.get_command(click.Context(commands), name)
        same = next(one for one in command.params if one.name == option.name)
        value = same.get_default(click.Context(command))
        if value not in (None, (), False) and not isinstance(value, enum.Enum):  # click's "unset" sentinel is an enum
            defaults.append(f"`{value}`")
    return ", ".join(dict.fromkeys(defaults))


PARTS: Final = {
    "problems": problems,
    "checks": checks,
    "states": states,
    "reasons": reasons,
    "users_endpoints": lambda: _endpoints_of(documents()[0]),
    "orders_endpoints": lambda: _endpoints_of(documents()[1]),
    "users_options": lambda: options("users"),
    "orders_options": lambda: options("orders", "worker"),
    "pages_options": lambda: options("pages"),
}

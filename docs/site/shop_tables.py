"""Generates the tables in docs/shop/ from the services' code."""

from __future__ import annotations

import enum
import re
from typing import Any, Final

import click

from services.__main__ import main as commands
from services.admin.audit.findings import CODES
from services.admin.audit.run import audit as _register_checks  # noqa: F401
from services.admin.sql_export.tables import TABLES
from services.contracts.states import MACHINES
from services.orders.jobs import DEAD_LETTER_REASONS
from services.shared.problems import PROBLEMS
from tests.support.shop.openapi import documents

_METHODS: Final = ("get", "post", "put", "patch", "delete")


def states() -> str:
    parts = []
    for machine in MACHINES:
        lines = ["| from | event | to | only if | in the same transaction |", "|---|---|---|---|---|"]
        for transition in machine.transitions:
            source = f"`{transition.source}`" if transition.source is not None else ""
            event = transition.event.replace("_", " ")
            lines.append(f"| {source} | {event} | `{transition.target}` | {transition.guard} | {transition.effects} |")
        parts.append(f"**{machine.noun.capitalize()}**\n\n" + "\n".join(lines))
    return "\n\n".join(parts)


def _endpoints_table(document: dict[str, Any]) -> str:
    lines = ["| endpoint | summary | access | headers |", "|---|---|---|---|"]
    for tag in document["tags"]:
        for path, operations in document["paths"].items():
            for method in _METHODS:
                operation = operations.get(method)
                if operation is not None and tag["name"] in operation["tags"]:
                    route = f"`{method.upper()} {path}`"
                    lines.append(f"| {route} | {operation['summary']} | {_access(operation)} | {_headers(operation)} |")
    return "\n".join(lines)


def _access(operation: dict[str, Any]) -> str:
    role = re.search(r"Requires the (staff|admin) role\.", operation.get("description", ""))
    if role is not None:
        return role[1]
    if "Requires a subscription token" in operation.get("description", ""):
        return "subscription, admin"
    return "signed in" if operation["security"] and {} not in operation["security"] else "anyone"


def _headers(operation: dict[str, Any]) -> str:
    headers = {
        parameter["name"]: parameter["required"] for parameter in operation["parameters"] if parameter["in"] == "header"
    }
    labels = []
    if "Idempotency-Key" in headers:
        labels.append("key")
    if "If-Match" in headers:
        labels.append("If-Match required" if headers["If-Match"] else "If-Match")
    return ", ".join(labels)


def problems() -> str:
    lines = ["| code | status | title | retryable |", "|---|---|---|---|"]
    for code, kind in sorted(PROBLEMS.items(), key=lambda item: (item[1].status, item[0])):
        lines.append(f"| `{code}` | {kind.status} | {kind.title} | {'yes' if kind.retryable else ''} |")
    return "\n".join(lines)


def reasons() -> str:
    lines = ["| dead letter code | meaning |", "|---|---|"]
    return "\n".join([*lines, *(f"| `{code}` | {meaning} |" for code, meaning in DEAD_LETTER_REASONS.items())])


def options(*command_names: str) -> str:
    """Return a table that lists each option once, with the commands that accept it."""
    by_flags: dict[str, tuple[click.Option, list[str]]] = {}
    for name in command_names:
        for option in commands.get_command(click.Context(commands), name).params:
            assert isinstance(option, click.Option)
            if not option.hidden:
                by_flags.setdefault(_format_flags(option), (option, []))[1].append(name)
    lines = ["| option | commands | default | description |", "|---|---|---|---|"]
    for flags, (option, names) in by_flags.items():
        accepted_by = "all" if len(names) == len(command_names) else ", ".join(names)
        help_text = option.help or ""
        if option.envvar:
            variables = [option.envvar] if isinstance(option.envvar, str) else option.envvar
            help_text = f"{help_text} Environment: {', '.join(f'`{name}`' for name in variables)}.".strip()
        lines.append(f"| {flags} | {accepted_by} | {_format_default(option, names)} | {help_text} |")
    table = "\n".join(lines)
    # Omit the "commands" column for a single command.
    return table if len(command_names) > 1 else re.sub(r"(?m)^(\|[^|]*)\|[^|]*", r"\1", table)


def checks() -> str:
    """Return a table of the auditor's checks, sorted by code."""
    lines = ["| code | what must hold |", "|---|---|"]
    return "\n".join([*lines, *(f"| `{code}` | {invariant} |" for code, invariant in sorted(CODES.items()))])


def sql_tables() -> str:
    lines = []
    for table in TABLES:
        lines += [f"**`{table.name}`**: {table.meaning}", "", "| column | type | meaning |", "|---|---|---|"]
        lines += [f"| `{column.name}` | {column.sql_type} | {column.description} |" for column in table.columns]
        lines.append("")
    return re.sub(r"--[a-z][a-z-]+", r"`\g<0>`", "\n".join(lines))


def _format_flags(option: click.Option) -> str:
    return " ".join(f"`{name}`" for name in (*option.opts, *option.secondary_opts))


def _format_default(option: click.Option, names: list[str]) -> str:
    """Format an option's default, listing each distinct value if the commands differ."""
    if isinstance(option.show_default, str):
        return option.show_default
    if option.secondary_opts:
        return "on" if option.default else "off"
    defaults = []
    for name in names:
        command = commands.get_command(click.Context(commands), name)
        parameter = next(param for param in command.params if param.name == option.name)
        value = parameter.get_default(click.Context(command))
        if value not in (None, (), False) and not isinstance(value, enum.Enum):  # click's "unset" sentinel is an enum
            defaults.append(f"`{value}`")
    return ", ".join(dict.fromkeys(defaults))


PARTS: Final = {
    "problems": problems,
    "checks": checks,
    "sql_tables": sql_tables,
    "states": states,
    "reasons": reasons,
    "users_endpoints": lambda: _endpoints_table(documents()[0]),
    "orders_endpoints": lambda: _endpoints_table(documents()[1]),
    "users_options": lambda: options("users"),
    "orders_options": lambda: options("orders", "worker"),
    "pages_options": lambda: options("pages"),
}

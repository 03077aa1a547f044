"""Generates the shop's pages in docs/reference/ from the services' code."""

from __future__ import annotations

import enum
import re
from collections.abc import Iterator
from typing import Any, Final

import click

from docs.site.markup import prose, table
from services.__main__ import main as commands
from services.admin.audit.findings import CODES
from services.admin.audit.run import audit as _register_checks  # noqa: F401
from services.admin.sql_export.tables import TABLES
from services.contracts.states import MACHINES, StateMachine
from services.orders.jobs import DEAD_LETTER_REASONS
from services.shared.problems import PROBLEMS
from tests.support.shop.openapi import documents

_METHODS: Final = ("get", "post", "put", "patch", "delete")


def order_states_page() -> Iterator[str]:
    yield "# Order states"
    yield (
        "These are all the transitions of [an order](../shop/orders.md) and its related records, from\n"
        "[states.py](../../services/contracts/states.py). Any other is rejected with 409 `order_state`, and changes\n"
        "nothing. Each transition is one transaction, together with its event, its stock and its money."
    )
    for machine in MACHINES:
        rows = []
        for transition in machine.transitions:
            source = f"`{transition.source}`" if transition.source is not None else ""
            event = transition.event.replace("_", " ")
            rows.append((source, event, f"`{transition.target}`", transition.guard, transition.effects))
        yield f"## {machine.noun.capitalize()}"
        yield _diagram(machine)
        yield table(("from", "event", "to", "only if", "in the same transaction"), rows)


def _diagram(machine: StateMachine[Any, Any]) -> str:
    """Return a Mermaid diagram, in which the events between the same two states share an arrow."""
    events_by_arrow: dict[str, list[str]] = {}
    for transition in machine.transitions:
        arrow = f"{transition.source or '[*]'} --> {transition.target}"
        events_by_arrow.setdefault(arrow, []).append(transition.event.removeprefix("be_").replace("_", " "))
    lines = [f"    {arrow}: {', '.join(events)}" for arrow, events in events_by_arrow.items()]
    return "\n".join(["```mermaid", "stateDiagram-v2", *lines, "```"])


def endpoints_page() -> Iterator[str]:
    users, orders = documents()
    yield "# Endpoints"
    yield (
        "`/docs` of a running service describes each request and response, and [The services](../shop/services.md)\n"
        "explains what they have in common. In the tables, *key* means that the request needs an `Idempotency-Key`,\n"
        "and *If-Match* shows whether that header is required or allowed."
    )
    yield "## The user service"
    yield _endpoints_table(users)
    yield "## The order service"
    yield _endpoints_table(orders)


def _endpoints_table(document: dict[str, Any]) -> str:
    rows = []
    for tag in document["tags"]:
        for path, operations in document["paths"].items():
            for method in _METHODS:
                operation = operations.get(method)
                if operation is not None and tag["name"] in operation["tags"]:
                    route = f"`{method.upper()} {path}`"
                    rows.append((route, operation["summary"], _access(operation), _headers(operation)))
    return table(("endpoint", "summary", "access", "headers"), rows)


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


def errors_page() -> Iterator[str]:
    problems = sorted(PROBLEMS.items(), key=lambda item: (item[1].status, item[0]))
    yield "# Error codes"
    yield "## HTTP errors"
    yield (
        "Each error of [the services](../shop/services.md) has a stable `code`, which `/problems/{code}` explains.\n"
        "*Retryable* means that the same request may succeed later."
    )
    yield table(
        ("code", "status", "title", "retryable"),
        [(f"`{code}`", kind.status, kind.title, "yes" if kind.retryable else "") for code, kind in problems],
    )
    yield "## Dead letters"
    yield "A dead letter is a job that the worker has given up on. `GET /v1/parked-jobs` lists them."
    yield table(("code", "meaning"), [(f"`{code}`", meaning) for code, meaning in DEAD_LETTER_REASONS.items()])


def options_page() -> Iterator[str]:
    yield "# Options of the services"
    yield "[Secrets](../shop/services.md#commands-and-secrets) come from the environment."
    yield "## The user service"
    yield "These are the options of `python -m services users`."
    yield _options_table("users")
    yield "## The order service"
    yield "These are the options of `python -m services orders` and `python -m services worker`."
    yield _options_table("orders", "worker")
    yield "## The storefront"
    yield "These are the options of `python -m services pages`."
    yield _options_table("pages")


def _options_table(*command_names: str) -> str:
    """Return a table that lists each option once, with the commands that accept it."""
    by_flags: dict[str, tuple[click.Option, list[str]]] = {}
    for name in command_names:
        for option in commands.get_command(click.Context(commands), name).params:
            assert isinstance(option, click.Option)
            if not option.hidden:
                by_flags.setdefault(_format_flags(option), (option, []))[1].append(name)
    rows = []
    for flags, (option, names) in by_flags.items():
        accepted_by = "all" if len(names) == len(command_names) else ", ".join(names)
        help_text = option.help or ""
        if option.envvar:
            variables = [option.envvar] if isinstance(option.envvar, str) else option.envvar
            help_text = f"{help_text} Environment: {', '.join(f'`{name}`' for name in variables)}.".strip()
        rows.append((flags, accepted_by, _format_default(option, names), help_text))
    if len(command_names) == 1:
        return table(("option", "default", "description"), [(flags, *rest) for flags, _, *rest in rows])
    return table(("option", "commands", "default", "description"), rows)


def audit_checks_page() -> Iterator[str]:
    yield "# Audit checks"
    yield "[The auditor](../shop/services.md#the-auditor) checks these rules, and reports each violation with its code."
    yield table(("code", "what must hold"), [(f"`{code}`", invariant) for code, invariant in sorted(CODES.items())])


def sql_tables_page() -> Iterator[str]:
    yield "# SQL tables"
    yield "[Your data in SQL](../shop/sql.md) shows how to export and query these tables."
    for sql_table in TABLES:
        yield f"## `{sql_table.name}`"
        yield prose(sql_table.meaning)
        yield table(
            ("column", "type", "meaning"),
            [(f"`{column.name}`", column.sql_type, column.description) for column in sql_table.columns],
        )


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
        is_unset = isinstance(value, enum.Enum)  # click's sentinel
        if value not in (None, (), "", False) and not is_unset:
            defaults.append(f"`{value}`")
    return ", ".join(dict.fromkeys(defaults))

"""Reads the list of rules in docs/develop/raft.md."""

from __future__ import annotations

import importlib
import re
from pathlib import Path
from typing import Any, NamedTuple

PAGE = Path(__file__).parents[5] / "docs/develop/raft.md"
_HEADING = "## The rules, and the mutant that breaks each"
_ROW = re.compile(r"^\| ([GSDX]\d+[a-z]?) \| (.+?) \| `(\S+) (\S+)` \| (.+) \|$")
_MUTANT = re.compile(r"^`(\w+)`$")
_REASON = re.compile(r"^nothing\b[^:]*: (.{20,})$")


class Rule(NamedTuple):
    id: str
    text: str
    file: str  # the file that enforces the rule, relative to kvstore/
    name: str  # the function in that file
    mutant: str  # empty if there is none, in which case `reason` explains why
    reason: str


def read_rules(page: str) -> dict[str, Rule]:
    """Return the page's rules by id. Raises ValueError if a row is malformed."""
    rules: dict[str, Rule] = {}
    _, heading, section = page.partition(_HEADING)
    if not heading:
        raise ValueError(f"missing section {_HEADING!r}")
    for line in section.split("\n## ")[0].splitlines():
        if not line.startswith("| ") or line.startswith("| id |"):
            continue
        row = _ROW.match(line)
        if row is None:
            raise ValueError(f"malformed row: {line}")
        rule_id, text, file, name, broken_by = row.groups()
        mutant, reason = _MUTANT.match(broken_by), _REASON.match(broken_by)
        if mutant is None and reason is None:
            raise ValueError(f"rule {rule_id} has neither a mutant nor a reason why it needs none")
        if rule_id in rules:
            raise ValueError(f"rule {rule_id} is listed twice")
        rules[rule_id] = Rule(rule_id, text, file, name, mutant[1] if mutant else "", reason[1] if reason else "")
    return rules


def resolve_enforcer(rule: Rule) -> Any:
    """Return the object that enforces a rule. Raises ImportError or AttributeError if it has moved."""
    module = importlib.import_module("kvstore." + rule.file.removesuffix(".py").replace("/", "."))
    target: Any = module
    for part in rule.name.split("."):
        target = getattr(target, part)
    return target

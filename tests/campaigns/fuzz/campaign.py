"""Runs schemathesis against one service, as one kind of caller."""

from __future__ import annotations

import asyncio
import json
import os
import sys
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from bench.rig.environment import working_directory
from tests.campaigns.fuzz.shops import CALLERS, SCOPES, FuzzedShop

_HERE: Final = Path(__file__).parent
_KNOWN_VALUE_PROBABILITY: Final = 0.7
_ALL_PHASES: Final = "examples,coverage,fuzzing,stateful"
PHASES_BY_CALLER: Final = (
    dict.fromkeys(CALLERS, _ALL_PHASES)
    | {"nobody": "coverage,fuzzing"}
    | dict.fromkeys(SCOPES, "examples,coverage,fuzzing")
)
# schemathesis allocates heavily, and runs much faster with infrequent garbage collection.
_SCHEMATHESIS: Final = """
import gc, sys
gc.set_threshold(200_000, 50, 100)
from schemathesis.cli import schemathesis
sys.exit(schemathesis())
"""


@dataclass(frozen=True, slots=True)
class Budget:
    """The size of a run.

    - `examples`: the number of examples per operation.
    - `phases`: the schemathesis phases for each caller.
    - `seconds`: if set, keep generating examples for this long.
    - `coverage_operation`: if set, restrict the `coverage` phase to this operation, such as `POST /v1/orders`.
    """

    seed: int
    examples: int
    phases: dict[str, str]
    seconds: int = 0
    time_limit_s: float = 300.0
    coverage_operation: str = ""


@dataclass(frozen=True, slots=True)
class Outcome:
    service: str
    caller: str
    code: int
    report: str

    @property
    def passed(self) -> bool:
        return self.code == 0


async def fuzz(shop: FuzzedShop, service: str, caller: str, budget: Budget) -> Outcome:
    config = shop.path / f"{service}-{caller}.toml"
    skip_coverage = f'[[operations]]\nexclude-name = "{budget.coverage_operation}"\nphases.coverage.enabled = false\n'
    settings = (_HERE / "schemathesis.toml").read_text() + _dictionaries(shop.known_values[service])
    config.write_text(settings + (skip_coverage if budget.coverage_operation else ""))
    command = [
        sys.executable, "-c", _SCHEMATHESIS,
        "--config-file", str(config), "--no-color",
        "run", f"{shop.url(service)}/openapi.json",
        "--phases", budget.phases[caller], "--max-examples", str(budget.examples), "--seed", str(budget.seed),
        "--continue-on-failure", "--warnings", "off", "--request-timeout", "20",
        "--suppress-health-check", "all",
    ]  # fmt: skip
    for name, value in shop.headers(caller, service).items():
        command += ["--header", f"{name}: {value}"]
    if caller in SCOPES:  # other operations reject the key before parsing the request (see `test_api_keys.py`)
        for methods in (await shop.document(service))["paths"].values():
            for operation in methods.values():
                if {"apiKey": [caller]} in operation["security"]:
                    command += ["--include-operation-id", operation["operationId"]]
    elif budget.seconds:
        command += ["--max-time", str(budget.seconds)]
    process = await asyncio.create_subprocess_exec(
        *command,
        cwd=working_directory(),
        env={**os.environ, "SCHEMATHESIS_HOOKS": "tests.campaigns.fuzz.checks", "COLUMNS": "160"},
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
    )
    try:
        async with asyncio.timeout(budget.seconds + budget.time_limit_s):
            report, _ = await process.communicate()
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
    assert process.returncode is not None
    return Outcome(service, caller, process.returncode, report.decode(errors="replace"))


def _dictionaries(known_values: dict[str, list[int | str]]) -> str:
    """Return configuration that biases path parameters towards existing values."""
    lines: list[str] = []
    for name, values in known_values.items():
        lines += [f"[dictionaries.{name}]", f"values = {json.dumps(values)}"]
    # A random If-Match would fail nearly every request with 412 before it reaches the business logic.
    lines += ["[dictionaries.any_version]", 'values = ["*"]', "[parameters]"]
    lines.append(f'"header.If-Match" = {{ dictionary = "any_version", probability = {_KNOWN_VALUE_PROBABILITY} }}')
    lines += [
        f'"path.{name}" = {{ dictionary = "{name}", probability = {_KNOWN_VALUE_PROBABILITY} }}'
        for name in known_values
    ]
    return "\n".join(["", *lines, ""])


async def fuzz_all(
    shop: FuzzedShop,
    services: tuple[str, ...],
    callers: tuple[str, ...],
    budget: Budget,
    on_outcome: Callable[[Outcome], None],
) -> list[Outcome]:
    """Fuzz the services concurrently, running the callers in sequence for each."""

    async def fuzz_service(service: str) -> list[Outcome]:
        outcomes: list[Outcome] = []
        for caller in callers:
            if caller in SCOPES and service != "orders":
                continue
            outcomes.append(await fuzz(shop, service, caller, budget))
            on_outcome(outcomes[-1])
        return outcomes

    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(fuzz_service(service)) for service in services]
    return [outcome for task in tasks for outcome in task.result()]


async def coverage_gaps(shop: FuzzedShop, service: str) -> tuple[list[str], list[str]]:
    """Return the documented endpoints that were never requested, and those that never succeeded."""
    document = await shop.document(service)
    counts = await shop.response_counts(service)
    requested = {(method, path) for method, path, _ in counts}
    succeeded = {(method, path) for method, path, status in counts if status < 400}
    documented = [(method.upper(), path) for path, methods in document["paths"].items() for method in methods]
    never_requested = [" ".join(endpoint) for endpoint in documented if endpoint not in requested]
    never_succeeded = [" ".join(endpoint) for endpoint in documented if endpoint not in succeeded]
    return never_requested, never_succeeded

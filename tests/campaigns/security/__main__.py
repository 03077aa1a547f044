"""Run the attacks in docs/operate/security.md against three live nodes and the services.

    python -m tests.campaigns.security                        all attacks
    python -m tests.campaigns.security eavesdrop late-mail    only these
    python -m tests.campaigns.security urls --seed 123        fuzz, starting from this seed

Prints the attacker's goal and the defence for each attack.
Exits with 0 if every attack was stopped, 1 if any succeeded, and 2 on a usage error.
"""

from __future__ import annotations

import argparse
import sys
from collections import Counter, defaultdict
from collections.abc import Iterable
from typing import Final

import pytest

from bench.rig.environment import ROOT
from tests.campaigns.security.attacks import Attack, load_attacks
from tests.campaigns.security.run_options import RUN_OPTIONS, RunOptions

DEFAULT_NODE_COUNT: Final = 3
# These tests share the time given by --minutes.
FUZZ_TESTS: Final = "campaigns/security/test_ports.py"


class Reporter:
    """A pytest plugin that groups tests by attack, and prints a verdict after each attack's last test."""

    def __init__(self, selected: Iterable[Attack], run_options: RunOptions) -> None:
        self._attacks = list(selected)
        self._run_options = run_options
        self._remaining: Counter[str] = Counter()
        self._attack_by_test: dict[str, Attack] = {}
        self._notes: defaultdict[str, list[str]] = defaultdict(list)
        self._skipped: set[str] = set()
        self.succeeded: list[str] = []

    @pytest.hookimpl(tryfirst=True)
    def pytest_configure(self, config: pytest.Config) -> None:
        config.stash[RUN_OPTIONS] = self._run_options

    @pytest.hookimpl(trylast=True)
    def pytest_collection_modifyitems(self, config: pytest.Config, items: list[pytest.Item]) -> None:
        self._terminal = config.get_terminal_writer()
        positions = {
            f"tests/{test}": position for position, attack in enumerate(self._attacks) for test in attack.tests
        }

        def position_of(item: pytest.Item) -> int:
            test = item.nodeid.partition("[")[0]
            return positions[test] if test in positions else positions[test.partition("::")[0]]

        items.sort(key=position_of)
        self._attack_by_test = {item.nodeid: self._attacks[position_of(item)] for item in items}
        self._remaining = Counter(attack.name for attack in self._attack_by_test.values())

    def pytest_report_teststatus(self) -> tuple[str, str, str]:
        return "", "", ""  # no dots

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        attack = self._attack_by_test[report.nodeid]
        if report.failed:
            self.succeeded.append(attack.name)
            self._terminal.line(f"\n{report.longreprtext}\n{report.capstdout[-500:]}")
        if report.skipped:
            self._skipped.add(attack.name)
        if report.when != "teardown":
            return
        self._notes[attack.name] += [str(value) for name, value in report.user_properties if name == "tried"]
        self._remaining[attack.name] -= 1
        if not self._remaining[attack.name]:
            notes = "".join(f" ({note})" for note in self._notes[attack.name])
            verdict = "not tried" if attack.name in self._skipped else "stopped"
            if attack.name in self.succeeded:
                verdict = "SUCCEEDED"
            self._terminal.line(f"{verdict:<9}  {attack.name:<15}  {attack.goal} → {attack.defence}{notes}")


def main(arguments: list[str]) -> int:
    all_attacks = load_attacks()
    parser = argparse.ArgumentParser(
        prog="python -m tests.campaigns.security",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument(
        "attacks", nargs="*", metavar="ATTACK", help="a name from docs/operate/security.md (default: all)"
    )
    parser.add_argument("--minutes", type=float, default=0.0, help="total fuzzing time (default: a few cases)")
    parser.add_argument("--seed", type=int, default=1, help="seed of the first fuzz case (default: 1)")
    parser.add_argument("--nodes", type=int, default=DEFAULT_NODE_COUNT, help="cluster size (default: 3)")
    options = parser.parse_args(arguments)
    if unknown := sorted(set(options.attacks) - all_attacks.keys()):
        parser.error(f"unknown attacks: {', '.join(unknown)} (see docs/operate/security.md)")
    selected_attacks = [all_attacks[name] for name in options.attacks or all_attacks]
    tests = [test for attack in selected_attacks for test in attack.tests]
    fuzz_test_count = sum(test.startswith(FUZZ_TESTS) for test in tests)
    seconds = 60 * options.minutes / max(1, fuzz_test_count)
    reporter = Reporter(selected_attacks, RunOptions(nodes=options.nodes, seed=options.seed, seconds=seconds))
    quiet_options = ["-qq", "--no-header", "--no-summary", "--tb=short", "-p", "no:cacheprovider", "-p", "no:xdist"]
    quiet_options += ["-o", "console_output_style=classic"]
    timeout_s = 600 + int(seconds)
    test_arguments = ["-m", "", *(f"{ROOT}/tests/{test}" for test in tests)]  # includes the slow tests
    code = pytest.main(
        [*quiet_options, f"--rootdir={ROOT}", f"--time-limit={timeout_s}", *test_arguments],
        plugins=[reporter],
    )
    if reporter.succeeded:
        print(f"{len(set(reporter.succeeded))} of {len(selected_attacks)} attacks succeeded")
    elif code == 0:
        print(f"{len(selected_attacks)} attacks, none succeeded")
    return int(code)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))

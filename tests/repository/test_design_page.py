"""The commands of docs/design.md print what the page shows, and its translation has the same commands.

A `sh` block contains commands, and the `text` block after it their output, in which `…` matches any part of a line.
"""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from bench.rig.environment import ROOT
from bench.rig.patience import PATIENCE_S
from bench.rig.process import wait_until
from tests.support.namespaces import isolated_shell, run

PAGE = (ROOT / "docs/design.md").read_text(encoding="utf-8")
TRANSLATION = (ROOT / "docs/design.zh.md").read_text(encoding="utf-8")


def examples(page: str) -> list[tuple[str, str]]:
    """Return each block of commands with its expected output."""
    blocks = re.findall(r"^```sh\n(.*?)^```\n(?:\n```text\n(.*?)^```\n)?", page, re.MULTILINE | re.DOTALL)
    assert len(blocks) == page.count("```sh") > 0
    return blocks


def test_translation_has_same_commands_and_code_spans() -> None:
    def code_spans(page: str) -> list[str]:
        return sorted(re.findall(r"`([^`\n]+)`", page))

    assert examples(TRANSLATION) == examples(PAGE)
    assert code_spans(TRANSLATION) == code_spans(PAGE)


@pytest.mark.slow
def test_commands_print_documented_output(tmp_path: Path) -> None:
    output = tmp_path / "output.txt"
    with isolated_shell(tmp_path, "curl", "jq") as shell:
        run(shell, "kvstore-shop demo >&2 &", output)
        wait_until("the demo", lambda: shell.has_logged("Open the shop"), [shell], within_s=5 * PATIENCE_S)
        for commands, expected in examples(PAGE):
            pattern = re.escape(expected.strip()).replace("…", ".+")
            if "--level local" in commands:  # a replica may lag
                wait_until(commands, lambda: re.fullmatch(pattern, run(shell, commands, output).strip()))  # noqa: B023
            else:
                actual = run(shell, commands, output).strip()
                assert re.fullmatch(pattern, actual), f"{commands}printed\n{actual}\ninstead of\n{expected}"

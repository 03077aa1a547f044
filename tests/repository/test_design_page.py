"""The commands of docs/design.md print what the page shows, and its translation has the same commands.

A `sh` block contains commands, and the `text` block after it their output, in which `…` matches any part of a line.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.imports import ROOT
from tests.support.patience import PATIENCE_S
from tests.support.rig.process import Process, wait_until

PAGE = (ROOT / "docs/design.md").read_text(encoding="utf-8")
TRANSLATION = (ROOT / "docs/design.zh.md").read_text(encoding="utf-8")
# In a network of its own, the page's ports are free. All processes in the PID namespace end with its shell.
ISOLATED = ("unshare", "--map-root-user", "--net", "--pid", "--fork", "--mount-proc", "--kill-child")
DONE = "end of block"


def examples(page: str) -> list[tuple[str, str]]:
    """Return each block of commands with its expected output."""
    found = re.findall(r"^```sh\n(.*?)^```\n(?:\n```text\n(.*?)^```\n)?", page, re.MULTILINE | re.DOTALL)
    assert len(found) == page.count("```sh") > 0
    return found


def run(shell: Process, commands: str, output: Path) -> str:
    """Run commands in the shell, and return their standard output."""
    assert shell.process is not None
    assert shell.process.stdin is not None
    finished = shell.log().count(DONE)
    shell.process.stdin.write(f"{{\n{commands}\n}} < /dev/null > '{output}'; echo {DONE}\n".encode())
    shell.process.stdin.flush()
    wait_until(commands, lambda: shell.log().count(DONE) > finished, [shell], within_s=5 * PATIENCE_S)
    return output.read_text(encoding="utf-8")


def test_the_translation_has_the_same_commands_and_names_the_same_code() -> None:
    def code_spans(page: str) -> list[str]:
        return sorted(re.findall(r"`([^`\n]+)`", page))

    assert examples(TRANSLATION) == examples(PAGE)
    assert code_spans(TRANSLATION) == code_spans(PAGE)


def test_the_commands_print_the_shown_output(tmp_path: Path) -> None:
    if missing := [name for name in ("curl", "jq", "ip", "unshare") if shutil.which(name) is None]:
        pytest.skip(f"needs {', '.join(missing)}")
    if subprocess.run([*ISOLATED, "true"], capture_output=True, check=False).returncode:
        pytest.skip("needs the right to create namespaces")
    for name, target in {".venv": sys.prefix, "Procfile": ROOT / "Procfile", "examples": ROOT / "examples"}.items():
        (tmp_path / name).symlink_to(target)
    environment = {"PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}", "no_proxy": "*"}
    output = tmp_path / "output.txt"
    with Process(tmp_path / "shell.log", [*ISOLATED, "bash"], environment=environment, directory=tmp_path) as shell:
        run(shell, "ip link set lo up; python -m demo run >&2 &", output)  # the recipe of `make run`
        wait_until("the demo", lambda: shell.has_logged("Open the shop"), [shell], within_s=5 * PATIENCE_S)
        for commands, shown in examples(PAGE):
            pattern = re.escape(shown.strip()).replace("…", ".+")
            if "--level local" in commands:  # a replica may lag
                wait_until(commands, lambda: re.fullmatch(pattern, run(shell, commands, output).strip()))  # noqa: B023
            else:
                printed = run(shell, commands, output).strip()
                assert re.fullmatch(pattern, printed), f"{commands}printed\n{printed}\ninstead of\n{shown}"

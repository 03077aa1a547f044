"""Run the examples of a documentation page in order, as a reader would: `python -m tests.reader PAGE`.

There are three kinds of code block:

- A Python block that starts with a file name in a comment is saved under that name in the working directory.
- Any other Python block is pasted into a shared interactive session.
- An `sh` block runs in a shell. If it contains "until Ctrl-C", it keeps running until the end of the page.
"""

from __future__ import annotations

import re
import subprocess
import sys
import time
from code import InteractiveConsole
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Final, NamedTuple

from bench.rig.patience import PATIENCE_S

_EXAMPLE: Final = re.compile(r"^```(python|sh)\n(.*?)^```$", re.MULTILINE | re.DOTALL)
_FILE_NAME_COMMENT: Final = re.compile(r"# (\w+\.py)\n")
_OUTPUT_COMMENT: Final = re.compile(r"^ *print\(.*\)  # (.*)$", re.MULTILINE)
# What each long-running command prints once it is ready.
_READY_MESSAGES: Final = {
    "kvstore dev": "export KVSTORE_URL=",
    "kvstore redis": "can connect",
    "kvstore serve": "serving",
}


class Example(NamedTuple):
    language: str
    text: str


def examples(page: str) -> Iterator[Example]:
    for match in _EXAMPLE.finditer(page):
        yield Example(match[1], match[2])


def expected_output(page: str) -> list[str]:
    """Return the output that the page documents in the comments after its `print` calls."""
    return [line for example in examples(page) for line in _OUTPUT_COMMENT.findall(example.text)]


def run_page(path: Path) -> None:
    session = InteractiveConsole()
    sys.displayhook = lambda value: None  # do not echo the values of expressions
    with ExitStack() as cleanup:
        for language, text in examples(path.read_text(encoding="utf-8")):
            file = _FILE_NAME_COMMENT.match(text)
            if language == "sh":
                _run_shell(text, cleanup)
            elif file is not None:
                Path(file[1]).write_text(text, encoding="utf-8")
            else:
                _paste(text, session)


def _paste(text: str, session: InteractiveConsole) -> None:
    """Feed `text` to the session line by line. Errors are printed to stderr instead of being raised."""
    for line in [*text.splitlines(), ""]:
        session.push(line)


def _run_shell(text: str, cleanup: ExitStack) -> None:
    log_path = Path("shell.log")
    with log_path.open("w") as log:
        process = subprocess.Popen(["bash", "-ec", text], stdout=log, stderr=log)
    if "until Ctrl-C" not in text:
        assert process.wait(PATIENCE_S) == 0, f"{text}\n{log_path.read_text()}"
        return
    cleanup.callback(process.wait, PATIENCE_S)
    cleanup.callback(process.terminate)
    ready = next(ready for command, ready in _READY_MESSAGES.items() if command in text)
    deadline = time.monotonic() + PATIENCE_S
    while ready not in log_path.read_text():
        assert process.poll() is None, f"{text}\n{log_path.read_text()}"
        assert time.monotonic() < deadline, f"the command did not become ready: {text}\n{log_path.read_text()}"
        time.sleep(0.05)


if __name__ == "__main__":
    run_page(Path(sys.argv[1]))

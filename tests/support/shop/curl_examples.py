"""Extract the curl examples from docs/shop and run them in a shell, as a reader would.

Every command in a ```sh block that starts with `curl` is run, and may span several lines. It must end with a comment
that gives the expected status and any values to capture from the response:

    curl $ORDERS/v1/orders/$ORDER --oauth2-bearer $TOKEN        # 200 TOTAL=.total

`.total` is a path into the JSON body, and may be nested (`.data.0.id`). A GET is repeated until the field appears. For
an event stream, `until X` stops the command once event X arrives.
"""

from __future__ import annotations

import asyncio
import os
import re
import shlex
import sys
from pathlib import Path
from typing import Any, Final

import msgspec
from msgspec import Struct

from bench.rig.cluster import until
from bench.rig.patience import PATIENCE_S

_BLOCK: Final = re.compile(r"^```sh\n(.*?)^```$", re.MULTILINE | re.DOTALL)
_FUNCTION: Final = re.compile(r"^\w+\(\) \{.*$", re.MULTILINE)
_COMMENT: Final = re.compile(r"\s# (?P<status>\d{3})(?P<keep>( [A-Z_]+=\S+)*)( until (?P<event>[a-z_.]+))?$")
_HEADER: Final = re.compile(rb"\AHTTP/1\.1 (\d{3}).*?\r\n\r\n", re.DOTALL)


class CurlExample(Struct, frozen=True):
    """A documented command. `captures` maps shell variables to JSON paths in the response."""

    number: int
    command: str
    status: int
    captures: dict[str, str]
    event: str

    @property
    def is_get(self) -> bool:
        return not {"-X", "--json"} & set(shlex.split(self.command))


def extract_functions(page: str) -> str:
    return "\n".join(_FUNCTION.findall(page))


def extract_commands(page: str) -> list[CurlExample]:
    """Return the page's curl commands. Raise ValueError if one has no expected status."""
    commands: list[CurlExample] = []
    for block in _BLOCK.finditer(page):
        first = page.count("\n", 0, block.start(1)) + 1
        joined = ""
        number = first
        for offset, text in enumerate(block[1].splitlines()):
            number = number if joined else first + offset
            joined += text
            if joined.endswith("\\") or _has_open_quote(joined):
                joined = joined.removesuffix("\\")
                continue
            if joined.startswith("curl "):
                commands.append(_parse_command(number, joined))
            joined = ""
    return commands


def _has_open_quote(text: str) -> bool:
    try:
        shlex.split(text)
    except ValueError:
        return True
    return False


def _parse_command(number: int, text: str) -> CurlExample:
    comment = _COMMENT.search(text)
    if comment is None:
        raise ValueError(f"line {number} has no expected status: {text}")
    captures = dict(pair.split("=", 1) for pair in comment["keep"].split())
    return CurlExample(
        number, text[: comment.start()].rstrip(), int(comment["status"]), captures, comment["event"] or ""
    )


class Shell:
    """Runs commands in sequence, carrying `variables` from one to the next."""

    def __init__(self, functions: str, variables: dict[str, str], directory: Path) -> None:
        self._functions = functions
        self._directory = directory
        self.variables = variables
        # Include the response headers, hide the progress meter, and set a timeout.
        (directory / ".curlrc").write_text("silent\nshow-error\ninclude\nmax-time = 30\n")
        path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        self._environment = {"PATH": path, "CURL_HOME": str(directory), "NO_PROXY": "*"}

    async def run(self, example: CurlExample) -> None:
        """Run a command. Raise AssertionError if the response is not the documented one."""

        async def attempt() -> bool:
            status, body = await self._execute(example)
            text = body.decode(errors="replace")
            assert status == example.status, f"line {example.number} of the page: {example.command}\n{status}: {text}"
            for name, json_path in example.captures.items():
                value = _extract_value(json_path, body)
                if value is None:
                    assert example.is_get, f"line {example.number} of the page: {text} has no {json_path}"
                    return False
                self.variables[name] = value
            return True

        await until(attempt, PATIENCE_S, f"the expected response to line {example.number} of the page", poll_s=0.05)

    async def _execute(self, example: CurlExample) -> tuple[int, bytes]:
        process = await asyncio.create_subprocess_exec(
            "sh", "-c", f"{self._functions}\nexec {example.command}",
            cwd=self._directory, env={**self._environment, **self.variables},
            stdin=asyncio.subprocess.DEVNULL, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.PIPE,
        )  # fmt: skip
        assert process.stdout is not None
        assert process.stderr is not None
        try:
            async with asyncio.timeout(PATIENCE_S):
                if example.event:
                    marker = f"event: {example.event}\n".encode()
                    output = b""
                    while marker not in output and (chunk := await process.stdout.read(65_536)):
                        output += chunk
                    assert marker in output, (
                        f"line {example.number} of the page: no {example.event} in {output.decode()}"
                    )
                else:
                    output, errors = await process.communicate()
                    assert process.returncode == 0, f"line {example.number} of the page: {errors.decode()}"
        finally:
            if process.returncode is None:
                process.kill()
                await process.communicate()
        head = _HEADER.match(output)
        assert head is not None, f"line {example.number} of the page: {output[:200]!r}"
        return int(head[1]), output[head.end() :]


def _extract_value(json_path: str, body: bytes) -> str | None:
    value: Any = msgspec.json.decode(body)
    for name in json_path[1:].split("."):
        if isinstance(value, list):
            value = value[int(name)] if int(name) < len(value) else None
        else:
            value = value.get(name) if value is not None else None
    return None if value is None else str(value)

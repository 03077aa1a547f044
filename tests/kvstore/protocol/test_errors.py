"""Every error code used in the source must be registered in `errors.py`."""

from __future__ import annotations

import ast
from collections.abc import Iterator
from pathlib import Path

from kvstore.protocol.errors import CODES

KVSTORE = Path(__file__).parents[3] / "kvstore"


def codes_in(source: str) -> Iterator[str]:
    """Yield every literal that is passed as `code=`."""
    for node in ast.walk(ast.parse(source)) if "code=" in source else ():
        if isinstance(node, ast.keyword) and node.arg == "code" and isinstance(node.value, ast.Constant):
            yield str(node.value.value)


def test_every_error_code_is_registered() -> None:
    used = {code: path.name for path in KVSTORE.rglob("*.py") for code in codes_in(path.read_text())}
    assert len(used) > 50
    assert {code: name for code, name in used.items() if code not in CODES} == {}

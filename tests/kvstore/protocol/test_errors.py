from __future__ import annotations

import ast
from collections.abc import Iterator
from pathlib import Path

from kvstore.protocol.errors import CODES

PACKAGE_DIR = Path(__file__).parents[3] / "kvstore"


def find_error_codes(source: str) -> Iterator[str]:
    for node in ast.walk(ast.parse(source)) if "code=" in source else ():
        if isinstance(node, ast.keyword) and node.arg == "code" and isinstance(node.value, ast.Constant):
            yield str(node.value.value)


def test_every_error_code_is_registered() -> None:
    file_by_code = {
        code: path.name for path in PACKAGE_DIR.rglob("*.py") for code in find_error_codes(path.read_text())
    }
    assert len(file_by_code) > 50
    assert {code: name for code, name in file_by_code.items() if code not in CODES} == {}

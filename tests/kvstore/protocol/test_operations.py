"""Every operation is handled by the dispatches that mypy cannot check: tables, and tests of an exact type.

The other dispatches end in `assert_never`. A new member of `model.Operation` is tested here automatically.
"""

from __future__ import annotations

from typing import Any, get_args

import pytest
from msgspec.structs import fields

from kvstore.cli.data import txn_text
from kvstore.client.denials import accesses
from kvstore.client.refusals import find_rejected_key
from kvstore.protocol import limits, model
from kvstore.protocol.errors import Refused
from kvstore.protocol.keys import KEY_BYTES_MAX
from kvstore.server.requests.slow_requests import _first_key
from kvstore.state.access.rights import Rights
from kvstore.state.prefetch import predict_keys
from tests.kvstore.state.node import StateNode

KEY = b"app/key"

# These two name no record of their own.
KINDS = [kind for kind in get_args(model.Operation) if kind not in (model.Txn, model.PutOnce)]
pytestmark = pytest.mark.parametrize("kind", KINDS)


def build_requests(kind: Any, key: bytes = KEY) -> tuple[model.Operation, model.Txn]:
    """Return an operation on `key`, both standalone and in a transaction."""
    examples = {bytes: key, int: 1}
    operation = kind(*(examples[field.type] for field in fields(kind) if field.required))
    return operation, model.Txn(success=(operation,))


def test_limits_check_the_key(kind: type) -> None:
    for request in build_requests(kind, bytes(KEY_BYTES_MAX + 2)):
        with pytest.raises(Refused) as caught:
            limits.check_mutation(request, 0)
        assert caught.value.code == "key_too_large"


def test_rights_check_the_key(kind: type) -> None:
    rights = Rights(model.AccessKey("app", 2, read=(b"app/",), write=(b"app/",), admin=False))
    for request in build_requests(kind):
        rights.check(request)
    for request in build_requests(kind, b"other/key"):
        with pytest.raises(Refused):
            rights.check(request)


def test_state_machine_executes_the_operation(kind: type) -> None:
    operation, txn = build_requests(kind)
    assert StateNode().execute(txn).results == (StateNode().execute(operation),)


def test_prefetch_predicts_the_key(kind: type) -> None:
    for request in build_requests(kind):
        assert predict_keys([request], StateNode().machine.extension) == ([] if kind is model.Append else [KEY])


def test_slow_requests_report_the_key(kind: type) -> None:
    for request in build_requests(kind):
        assert _first_key(request) == KEY


def test_refusals_report_the_key(kind: type) -> None:
    operation, _ = build_requests(kind)
    assert find_rejected_key(operation, Refused("denied", code="access_denied")) == KEY


def test_denials_name_the_key(kind: type) -> None:
    for request in build_requests(kind):
        assert {access.prefix for access in accesses(request)} == {KEY}


def test_cli_accepts_the_operation(kind: type) -> None:
    assert kind in [txn_text._OPERATIONS.get(field.name) for field in fields(txn_text._Operation)]

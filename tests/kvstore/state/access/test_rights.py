"""A short run of the model check in `access_rights.py`."""

from __future__ import annotations

from tests.kvstore.state.access.access_rights import compare


def test_no_decision_differs_from_the_model() -> None:
    allowed, refused = compare(seed=7, count=1_500)
    assert min(allowed, refused) > 200, "both outcomes must be exercised"

from __future__ import annotations

from tests.kvstore.state.access.permissions_model import check_against_model


def test_authorisation_matches_model() -> None:
    allowed, denied = check_against_model(seed=7, count=1_500)
    assert min(allowed, denied) > 200, "both outcomes must be exercised"

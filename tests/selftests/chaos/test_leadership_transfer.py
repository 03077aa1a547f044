"""A leadership transfer whose response is lost fails the campaign only if the target has not taken over."""

from __future__ import annotations

import time
from random import Random
from unittest.mock import AsyncMock, MagicMock

import pytest

from kvstore import OutcomeUnknown
from tests.campaigns.chaos.faults import TransferLeadership


def transfer_without_response(*, leader_afterwards: str) -> TransferLeadership:
    """Return a transfer from n1 to n2."""
    cluster = MagicMock(nodes=["n1", "n2"], leader=AsyncMock(return_value=leader_afterwards))
    kv = cluster.client.return_value.__aenter__.return_value
    kv.transfer_leader.side_effect = OutcomeUnknown("the connection was lost")
    return TransferLeadership(cluster, MagicMock(), "n1", Random(1), time.monotonic)


async def test_lost_response_is_accepted_if_the_target_has_taken_over() -> None:
    await transfer_without_response(leader_afterwards="n2").inject()


async def test_lost_response_fails_if_the_leader_is_unchanged() -> None:
    with pytest.raises(OutcomeUnknown):
        await transfer_without_response(leader_afterwards="n1").inject()

from __future__ import annotations

from unittest.mock import AsyncMock, Mock

import pytest

from kvstore import Again
from services.orders.order.order_store import OrderStore
from services.orders.payments.payment_jobs import PaymentJobs


async def test_unmigrated_order_is_retried_with_backoff(monkeypatch: pytest.MonkeyPatch) -> None:
    full_order = Mock(order=Mock(is_unmigrated=True, trace=""), payments={1: Mock()})
    monkeypatch.setattr(OrderStore, "read", AsyncMock(return_value=full_order))
    with pytest.raises(Again) as raised:
        await PaymentJobs(Mock(), [], lambda: 1.0)._reconcile(Mock(), 7, 1)
    assert raised.value.after_s is None

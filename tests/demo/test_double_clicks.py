from __future__ import annotations

from demo.shoppers.customer import agree_on_shared_fields


def test_releases_may_differ_only_by_added_fields() -> None:
    order = {"id": 1, "lines": [{"sku": "cup"}]}
    assert agree_on_shared_fields(order, {"id": 1, "lines": [{"sku": "cup", "tax": 0}], "is_test": False})
    for other in ({"id": 2}, {"lines": []}, {"lines": [{"sku": "mug"}]}, "409 conflict"):
        assert not agree_on_shared_fields(order, other)

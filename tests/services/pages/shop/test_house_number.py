from __future__ import annotations

import pytest

from services.contracts.addresses import AddressInput, lacks_house_number, validate_address
from services.pages.serving.waiting_room import WaitingRoom
from tests.services.pages.browsing import ADDRESS
from tests.services.pages.conftest import Pages

pytestmark = pytest.mark.integration


def test_missing_house_number_is_detected() -> None:
    for line2 in ("", "12. OG", "2nd floor", "Wohnung 3"):
        assert lacks_house_number("DE", "Hauptstraße", line2)
    for address in (("DE", "Weg 1", ""), ("DE", "Weg", "12a"), ("DE", "", ""), ("IE", "Mill", ""), ("CN", "一号", "")):
        assert not lacks_house_number(*address)
    assert validate_address(AddressInput(**ADDRESS | {"line1": "Mill"})).line1 == "Mill"  # the API accepts it


async def test_buyer_overrides_hint_without_retyping_or_queuing_again(pages: Pages) -> None:
    guest = await (await pages.guest()).start_checkout("cup")
    values = ADDRESS | {"line1": "The Mill"}
    values |= {f"billing_{name}": value for name, value in values.items()}
    values |= {"has_billing": "on", "email": "zoe@example.com", "note": "Ring twice"}
    assert "house number" not in guest.text()
    with pytest.MonkeyPatch.context() as patch:
        patch.delattr(WaitingRoom, "enter_new_cart")  # only called if the buyer has lost the checkout pass
        await guest.submit("order", values, 422)
        assert "house number" in guest.text("#order-line1-says")
        await guest.submit("order", {"no_house_number": "on"}, 422)
        assert values.items() <= guest.fields("order").items()
        await guest.submit("order", {"billing_no_house_number": "on"})
    assert "The Mill" in guest.text("#ship-to")


async def test_saved_address_is_confirmed_only_once(pages: Pages) -> None:
    customer = await (await pages.customer()).open("/account/addresses")
    await customer.submit("add", ADDRESS | {"line1": "The Mill"}, 422)
    await customer.submit("add", {"no_house_number": "on"})
    await (await customer.start_checkout("cup")).submit("order")
    assert "The Mill" in customer.text("#ship-to")

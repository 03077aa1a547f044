"""A destination has one country code, however its address is entered."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from services.contracts.addresses import AddressInput, validate_address
from services.shared.problems import Problem

ADDRESS = AddressInput("Ada", "1 Main Street", "Town", "CN", phone="+86 138 0013 8000")


@pytest.mark.parametrize(
    ("country", "region", "postal_code", "destination"),
    [
        ("CN", "香港", "", "HK"),
        ("CN", "Hong Kong S.A.R.", "", "HK"),
        ("CN", "广东省", "999077", "HK"),
        ("CN", "澳門特別行政區", "", "MO"),
        ("CN", "台湾省", "100", "TW"),
        ("CN", "广东省", "", "CN"),
        ("US", "Puerto Rico", "00901-1234", "PR"),
        ("US", "gu", "96910", "GU"),
        ("US", "VI", "00802", "VI"),
        ("US", "Georgia", "30301", "US"),
        ("US", "MO", "63101", "US"),
        ("FI", "", "FI-22100", "AX"),
        ("FI", "", "20100", "FI"),
        ("FR", "", "97 400", "RE"),
        ("FR", "", "97743", "RE"),
        ("FR", "", "97100", "GP"),
        ("FR", "", "98000", "MC"),
        ("GP", "", "97133", "BL"),
        ("GB", "", "je23ab", "JE"),
        ("GB", "", "GX11 1AA", "GI"),
        ("IT", "RM", "00120", "VA"),
        ("IT", "VA", "21100", "IT"),
        ("CH", "", "9490", "LI"),
        ("DK", "", "3900", "GL"),
        ("NO", "", "9170", "SJ"),
        ("NL", "Curaçao", "", "CW"),
        ("AU", "NSW", "2899", "NF"),
    ],
)
def test_delivery_address_gets_the_code_of_its_destination(
    country: str, region: str, postal_code: str, destination: str
) -> None:
    address = validate_address(replace(ADDRESS, country=country, region=region, postal_code=postal_code))
    assert address.country == destination
    assert validate_address(address) == address


@pytest.mark.parametrize(
    ("country", "region", "postal_code"), [("US", "NY", "00901"), ("US", "PR", "10001"), ("SJ", "", "0150")]
)
def test_postal_code_of_another_destination_is_rejected(country: str, region: str, postal_code: str) -> None:
    with pytest.raises(Problem, match="postal code"):
        validate_address(replace(ADDRESS, country=country, region=region, postal_code=postal_code))


@pytest.mark.parametrize(("phone", "stored"), [("13800138000", "+86 138 0013 8000"), ("21234567", "+852 2123 4567")])
def test_phone_number_may_belong_to_either_country(phone: str, stored: str) -> None:
    assert validate_address(replace(ADDRESS, region="香港", phone=phone)).phone == stored


@pytest.mark.parametrize(
    ("city", "destination"),
    [
        ("香港中路", "CN"),
        ("台湾创业园", "CN"),
        ("Macao Road, Qingdao", "CN"),
        ("香港特别行政区", "HK"),
        ("香港九龙", "HK"),
        ("Macau SAR", "MO"),
    ],
)
def test_mainland_place_named_after_a_region_is_not_in_it(city: str, destination: str) -> None:
    assert validate_address(replace(ADDRESS, region="中国", city=city)).country == destination

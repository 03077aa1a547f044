"""A postal address as clients send it, for an account or for an order.

Addresses differ between countries. Many countries have no postal codes, and many houses have no number. So only a name,
one line, a city and a country are required everywhere. `checked_address` checks the rest, and returns the address as it
is stored: the postal code as the post writes it, the phone number with its country code.

The rules of each country come from `google-i18n-address`: whether it needs a postal code and a region, and the form of
the code. Its lists of cities are not used. They have gaps, and a gap would turn a customer away.
"""

from __future__ import annotations

import re
from functools import cache
from typing import Annotated, Final, NamedTuple

import i18naddress
import msgspec
import phonenumbers
from babel import Locale
from msgspec import Meta, Struct

from services.contracts.postal_codes import PostalCodes, cleaned
from services.shared.http.bodies import Name, RequestBody
from services.shared.problems import field_problem, unusable_value
from services.shared.store.sealing import Personal

# CLDR also has two-letter codes for groups of countries, for parts of a country, and for tests. They are left out here.
# The remaining codes are those of ISO 3166-1, and XK: ISO has no code for Kosovo, but people there get post.
_NOT_COUNTRIES: Final = frozenset(["AC", "CP", "CQ", "DG", "EA", "EU", "EZ", "IC", "QO", "TA", "UN", "XA", "XB", "ZZ"])
COUNTRIES: Final = frozenset(filter(re.compile(r"[A-Z]{2}").fullmatch, Locale("en").territories)) - _NOT_COUNTRIES
EU_COUNTRIES: Final = frozenset(
    {"AT", "BE", "BG", "CY", "CZ", "DE", "DK", "EE", "ES", "FI", "FR", "GR", "HR", "HU"}
    | {"IE", "IT", "LT", "LU", "LV", "MT", "NL", "PL", "PT", "RO", "SE", "SI", "SK"}
)

# The characters that `Name` allows, or an empty text.
_OPTIONAL: Final = r"\A[^\x00-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069]*\Z"
_Optional = Annotated[str, Meta(max_length=200, pattern=_OPTIONAL)]
# These countries have few regions, and their names do not change. Elsewhere people spell them in too many ways.
_REGIONS_CHECKED: Final = frozenset({"US", "CA", "AU"})
# Here a postal code tells the region. Many codes of Australia reach across a border.
_CODES_BY_REGION: Final = frozenset({"US", "CA"})
# Here carriers go by the district and call the recipient, and few people know their postal code. The district stays
# optional, because some cities have none, such as Dongguan.
DELIVERED_BY_PHONE: Final = frozenset({"CN"})
# Here nearly all houses have a number, which is written in digits. Many in Ireland and Malta have only a name.
_NUMBERED: Final = (EU_COUNTRIES - {"IE", "MT"}) | {"AU", "BR", "CA", "CH", "GB", "IS", "LI", "MX", "NO", "NZ", "US"}
# Each of these Chinese cities is also in the list of provinces.
_MUNICIPALITIES: Final = ("北京", "上海", "天津", "重庆", "香港", "澳门")


class PostalAddress(Struct, frozen=True):
    """A postal address, as services store it and return it. `country` is a code of ISO 3166-1, with two letters."""

    name: Personal[str]
    line1: Personal[str]
    line2: Personal[str]
    postal_code: Personal[str]
    city: Personal[str]
    region: Personal[str]
    country: Personal[str]
    phone: Personal[str]
    district: Personal[str] = ""


class AddressInput(RequestBody, frozen=True):
    name: Annotated[Name, Meta(examples=["Ada"])]
    line1: Annotated[Name, Meta(examples=["12 Bell Yard"])]
    city: Annotated[Name, Meta(examples=["London"])]
    country: Annotated[
        str,
        Meta(
            pattern=r"\A[A-Z]{2}\Z",
            description="Two-letter country code (ISO 3166-1).",
            examples=["GB"],
            extra_json_schema={"enum": sorted(COUNTRIES)},
        ),
    ]
    line2: _Optional = ""
    postal_code: Annotated[
        str,
        Meta(
            max_length=20,
            pattern=_OPTIONAL,
            description="In any usual form. Required if the country's post needs it.",
            examples=["WC2A 2JR"],
        ),
    ] = ""
    region: Annotated[_Optional, Meta(description="The state or province. Some countries need it.")] = ""
    phone: Annotated[
        str,
        Meta(
            max_length=64,
            pattern=_OPTIONAL,
            description="In any usual form. A number without a country code belongs to the country of the address. "
            "A delivery address in China needs it.",
            examples=["+44 20 7946 0018"],
        ),
    ] = ""
    district: Annotated[_Optional, Meta(description="The part of the city, or the county, as in China.")] = ""


def checked_address(given: AddressInput, pointer: str = "", *, is_for_invoice: bool = False) -> AddressInput:
    """Check an address, and return it as it is stored. `pointer` is the JSON pointer to the address in the body, for
    error messages. An address for invoices needs no phone. Raises `Problem`: `invalid_body`, `unusable_value`."""
    if given.country not in COUNTRIES:
        raise field_problem(f"{pointer}/country", "invalid_value", "This is not a country of ISO 3166-1")
    country, rules = given.country, _rules_of(given.country)
    phone = given.phone and _phone(given.phone, country, f"{pointer}/phone")
    if country in DELIVERED_BY_PHONE and not (phone or is_for_invoice):
        raise unusable_value(f"{pointer}/phone", "missing", f"A delivery address in {country} needs a phone number")
    code = _postal_code(given.postal_code, country, f"{pointer}/postal_code")
    if rules.needs_region and not given.region.strip():
        raise unusable_value(f"{pointer}/region", "missing", f"An address in {country} needs a state or province")
    region = given.region.strip().casefold()
    if rules.regions and region not in rules.regions:
        detail = f"This is not a state or province of {country}: give its name or its short form"
        raise unusable_value(f"{pointer}/region", "invalid_region", detail)
    # A code that no region claims may be newer than the library. It must not turn a customer away.
    own = rules.regions.get(region)
    if own and not own.match(code) and any(other and other.match(code) for other in rules.regions.values()):
        detail = "This postal code belongs to another state or province: check both"
        raise unusable_value(f"{pointer}/postal_code", "other_region", detail)
    return msgspec.structs.replace(given, postal_code=code, phone=phone)


def lacks_house_number(country: str, line1: str, line2: str) -> bool:
    """Guess whether the house number was forgotten. It may start `line2`, as in "12a", but not "2nd" or "2. OG"."""
    return country in _NUMBERED and bool(re.fullmatch(r"\D+", line1)) and not re.match(r"\d+[A-Za-z]?\b(?!\.)", line2)


class _Rules(NamedTuple):
    """The rules of one country. `codes` is None if it has no postal codes. If `regions` is empty, any region is taken.
    Otherwise it has each name of a region, with the beginning of its postal codes, or None if any code is taken."""

    needs_code: bool
    codes: PostalCodes | None
    needs_region: bool
    regions: dict[str, re.Pattern[str] | None]


@cache  # the library reads a file for each call. There are some 250 countries
def _rules_of(country: str) -> _Rules:
    try:
        rules = i18naddress.get_validation_rules({"country_code": country})
    except ValueError:  # the library does not know the country
        return _Rules(False, None, False, {})
    forms = rules.postal_code_matchers
    regions = rules.country_area_choices if country in _REGIONS_CHECKED else ()
    return _Rules(
        "postal_code" in rules.required_fields and country not in DELIVERED_BY_PHONE,
        PostalCodes(country, forms[0].pattern, rules.postal_code_examples) if forms else None,
        "country_area" in rules.required_fields,
        {name.casefold(): _codes_of(country, names[0]) for names in regions for name in names},
    )


def _codes_of(country: str, region: str) -> re.Pattern[str] | None:
    beginnings = _data_of(country)[f"{country}/{region}"].get("zip") if country in _CODES_BY_REGION else None
    return re.compile(beginnings, re.ASCII | re.IGNORECASE) if beginnings else None


@cache
def _data_of(country: str) -> dict[str, dict[str, str]]:
    return dict(i18naddress.load_validation_data(country.lower()))


def _postal_code(text: str, country: str, pointer: str) -> str:
    rules, code = _rules_of(country), cleaned(text)
    if code == "" and rules.needs_code:
        raise unusable_value(pointer, "missing", f"An address in {country} needs a postal code")
    if code and rules.codes:
        code = rules.codes.canonical(code)
    if code is None:
        form = f"of {country} looks like {rules.codes.example}" if rules.codes else "has only letters and digits"
        raise field_problem(pointer, "invalid_postal_code", f"A postal code {form}")
    return code


def _phone(text: str, country: str, pointer: str) -> str:
    """Return the number with its country code, in groups: "+1 212-555-0100"."""
    if not text.strip():
        return ""
    try:
        number = phonenumbers.parse(text, country)
    except phonenumbers.NumberParseException:
        number = None
    # The strict check may refuse a new range of numbers, so it is used only where a parcel depends on the phone.
    is_usable = phonenumbers.is_valid_number if country in DELIVERED_BY_PHONE else phonenumbers.is_possible_number
    if number is None or not is_usable(number):
        detail = f"This is not a phone number of {country}. For another country, begin with + and the country code"
        raise field_problem(pointer, "invalid_phone", detail)
    reason = phonenumbers.is_possible_number_with_reason(number)
    # Without its area code, the number with a country code would be somebody else's.
    if reason == phonenumbers.ValidationResult.IS_POSSIBLE_LOCAL_ONLY:
        raise field_problem(pointer, "invalid_phone", "This phone number lacks its area code")
    return phonenumbers.format_number(number, phonenumbers.PhoneNumberFormat.INTERNATIONAL)


def address_lines(address: PostalAddress, country: str, *, is_latin: bool) -> list[str]:
    """Return the lines of an address without its phone, in the order of its country. `country` is the name of that."""
    layout = _layout(address.country, is_latin=is_latin)
    street = f"{address.line1}\n{address.line2}"
    parts = {"%N": address.name, "%A": street, "%C": address.city, "%S": address.region, "%Z": address.postal_code}
    if address.region.startswith(_MUNICIPALITIES) and address.city[:2] == address.region[:2]:
        parts["%S"], parts["%C"] = "", max(address.city, address.region, key=len)
    parts["%D"] = "" if address.district in (address.city, parts["%C"]) else address.district
    # A line of the layout may also have fixed signs, such as 〒. They belong to its fields.
    rows = [row for row in layout.split("%n") if any(parts.get(code) for code in re.findall("%.", row))]
    rows += [code for code in parts if code not in layout]
    filled = re.sub("%.", lambda code: parts.get(code[0], ""), "\n".join(rows))
    lines = [" ".join(line.split()).strip(", ") for line in filled.split("\n")]
    return [line for line in (*lines, country) if line]


@cache
def _layout(country: str, *, is_latin: bool) -> str:
    """Return how a country writes addresses: `%N%n%A%n%Z %C`. `%n` begins a line, and the others are fields."""
    try:
        rules = i18naddress.get_validation_rules({"country_code": country})
    except ValueError:  # the library does not know this country
        rules = i18naddress.get_validation_rules({})
    layout = str(rules.address_latin_format if is_latin else rules.address_format)
    return layout if "%D" in layout else layout.replace("%A", "%A%n%D")

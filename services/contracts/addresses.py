"""Validation and formatting of postal addresses.

Many countries have no postal codes and many houses no number, so only the name, first line, city and country are always
required. `validate_address` applies the country's own rules, and normalises the postal code and phone number.

The rules (required fields and postal code formats) come from `google-i18n-address`. Its city lists are not used,
because they are incomplete and would reject valid addresses.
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

from services.contracts.postal_codes import PostalCodeFormat, clean_postal_code
from services.contracts.territories import find_territory
from services.shared.http.bodies import Name, RequestBody
from services.shared.problems import field_problem, unusable_value
from services.shared.store.sealing import Personal

# Exclude CLDR's codes for country groups, subdivisions and testing. What remains is ISO 3166-1 plus XK, for Kosovo.
_NON_COUNTRY_CODES: Final = frozenset(
    ["AC", "CP", "CQ", "DG", "EA", "EU", "EZ", "IC", "QO", "TA", "UN", "XA", "XB", "ZZ"]
)
COUNTRIES: Final = frozenset(filter(re.compile(r"[A-Z]{2}").fullmatch, Locale("en").territories)) - _NON_COUNTRY_CODES
EU_COUNTRIES: Final = frozenset(
    {"AT", "BE", "BG", "CY", "CZ", "DE", "DK", "EE", "ES", "FI", "FR", "GR", "HR", "HU"}
    | {"IE", "IT", "LT", "LU", "LV", "MT", "NL", "PL", "PT", "RO", "SE", "SI", "SK"}
)

# The characters that `Name` allows, or an empty string.
_OPTIONAL_TEXT_PATTERN: Final = r"\A[^\x00-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069]*\Z"
_OptionalText = Annotated[str, Meta(max_length=200, pattern=_OPTIONAL_TEXT_PATTERN)]
_POSTAL_CODE_CHARS_MAX: Final = 20  # twice the longest code, to allow for prefixes and spaces
# Countries with a short, stable list of regions. Elsewhere, spellings vary too much to validate.
_FIXED_REGION_COUNTRIES: Final = frozenset({"US", "CA", "AU"})
# Countries where the postal code determines the region. Many Australian codes cross state borders.
_REGIONAL_CODE_COUNTRIES: Final = frozenset({"US", "CA"})
# Countries where carriers route by district and phone the recipient, and few people know their postal code. The
# district is still optional, because some cities, such as Dongguan, have none.
PHONE_REQUIRED_COUNTRIES: Final = frozenset({"CN"})
# Countries where nearly all houses have a number in digits. Many in Ireland and Malta have only a name.
_HOUSE_NUMBER_COUNTRIES: Final = (EU_COUNTRIES - {"IE", "MT"}).union(
    {"AU", "BR", "CA", "CH", "GB", "IS", "LI", "MX", "NO", "NZ", "US"}
)
# Chinese cities that are also province-level regions.
_MUNICIPALITIES: Final = ("北京", "上海", "天津", "重庆", "香港", "澳门")


class PostalAddress(Struct, frozen=True):
    """A normalised postal address. `country` is a two-letter ISO 3166-1 code."""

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
    line1: Annotated[Name, Meta(examples=["Ring 1"])]
    city: Annotated[Name, Meta(examples=["Ulm"])]
    country: Annotated[
        str,
        Meta(
            pattern=r"\A[A-Z]{2}\Z",
            description="Two-letter country code (ISO 3166-1). A delivery address in a region that has its own code "
            "is stored and priced with that code: US with the state PR becomes PR.",
            examples=["DE"],
            extra_json_schema={"enum": sorted(COUNTRIES)},
        ),
    ]
    line2: _OptionalText = ""
    postal_code: Annotated[
        str,
        Meta(
            max_length=_POSTAL_CODE_CHARS_MAX,
            pattern=_OPTIONAL_TEXT_PATTERN,
            description="Any common format is accepted. Required in countries whose postal service needs it.",
            examples=["89073"],
        ),
    ] = ""
    region: Annotated[_OptionalText, Meta(description="The state or province. Required in some countries.")] = ""
    phone: Annotated[
        str,
        Meta(
            max_length=64,
            pattern=_OPTIONAL_TEXT_PATTERN,
            description="Any common format is accepted. The country code defaults to that of the address. Required "
            "for delivery in China.",
            examples=["+49 30 23125000"],
        ),
    ] = ""
    district: Annotated[_OptionalText, Meta(description="The city district or county, as used in China.")] = ""


def validate_address(address: AddressInput, pointer: str = "", *, is_for_invoice: bool = False) -> AddressInput:
    """Validate an address, and return its normalised form. Invoice addresses never require a phone number.

    A delivery address gets the code of its `destination_country`, and must follow that country's rules.

    `pointer` is the address's JSON pointer in the request body, for error messages. Raises `Problem` (`invalid_body` or
    `unusable_value`).
    """
    if address.country not in COUNTRIES:
        raise field_problem(f"{pointer}/country", "invalid_value", "This is not an ISO 3166-1 country code")
    if not is_for_invoice:
        address = _with_destination_country(address, pointer)
    country = address.country
    rules = _country_rules(country)
    phone = address.phone and _normalise_phone(address.phone, country, f"{pointer}/phone")
    if country in PHONE_REQUIRED_COUNTRIES and not (phone or is_for_invoice):
        raise unusable_value(f"{pointer}/phone", "missing", f"A delivery address in {country} needs a phone number")
    code = _normalise_postal_code(address.postal_code, country, f"{pointer}/postal_code")
    if rules.needs_region and not address.region.strip():
        raise unusable_value(f"{pointer}/region", "missing", f"An address in {country} needs a state or province")
    region = address.region.strip().casefold()
    if rules.regions and region not in rules.regions:
        detail = f"Unknown state or province in {country}: enter its name or abbreviation"
        raise unusable_value(f"{pointer}/region", "invalid_region", detail)
    # Accept a code that matches no region, because it may be newer than the library's data.
    pattern = rules.regions.get(region)
    if pattern and not pattern.match(code) and any(other and other.match(code) for other in rules.regions.values()):
        detail = "This postal code belongs to another state or province: check both"
        raise unusable_value(f"{pointer}/postal_code", "other_region", detail)
    return msgspec.structs.replace(address, postal_code=code, phone=phone)


def destination_country(address: AddressInput | PostalAddress) -> str:
    """Return the country code that determines tax and shipping. The address does not have to be valid."""
    if address.country not in COUNTRIES:
        return address.country
    territory = find_territory(address.country, _lenient_postal_code(address), address.region, address.city)
    return territory or address.country


def _with_destination_country(address: AddressInput, pointer: str) -> AddressInput:
    """Return the address as it is written with its destination's own code. Raises `Problem` for an invalid phone."""
    country = destination_country(address)
    if country == address.country:
        return address
    # A number without a calling code may belong to either country.
    phone_country = country if _is_valid_phone(address.phone, country) else address.country
    return msgspec.structs.replace(
        address,
        country=country,
        postal_code=_lenient_postal_code(address),
        region=(address.region or address.city) if _country_rules(country).needs_region else "",
        phone=_normalise_phone(address.phone, phone_country, f"{pointer}/phone"),
    )


def _lenient_postal_code(address: AddressInput | PostalAddress) -> str:
    """Return the postal code in its official form, or as entered if it is invalid."""
    code_format = _country_rules(address.country).codes
    code = clean_postal_code(address.postal_code[:_POSTAL_CODE_CHARS_MAX])  # formatting takes quadratic time
    official = code_format.canonical(code) if code_format and code else None
    return official or address.postal_code


def lacks_house_number(country: str, line1: str, line2: str) -> bool:
    """Guess whether the house number is missing. `line2` may start with it ("12a", but not "2nd" or "2. OG")."""
    return (
        country in _HOUSE_NUMBER_COUNTRIES
        and bool(re.fullmatch(r"\D+", line1))
        and not re.match(r"\d+[A-Za-z]?\b(?!\.)", line2)
    )


class _Rules(NamedTuple):
    """One country's address rules. `codes` is None if the country has no postal codes.

    `regions` maps each region name to a pattern for its postal code prefixes, or to None if any code is accepted. If it
    is empty, any region is accepted.
    """

    needs_code: bool
    codes: PostalCodeFormat | None
    needs_region: bool
    regions: dict[str, re.Pattern[str] | None]


@cache  # the library reads a file on every call, and there are only about 250 countries
def _country_rules(country: str) -> _Rules:
    try:
        rules = i18naddress.get_validation_rules({"country_code": country})
    except ValueError:  # unknown country
        return _Rules(False, None, False, {})
    matchers = rules.postal_code_matchers
    regions = rules.country_area_choices if country in _FIXED_REGION_COUNTRIES else ()
    return _Rules(
        "postal_code" in rules.required_fields and country not in PHONE_REQUIRED_COUNTRIES,
        PostalCodeFormat(country, matchers[0].pattern, rules.postal_code_examples) if matchers else None,
        "country_area" in rules.required_fields,
        {name.casefold(): _region_code_pattern(country, names[0]) for names in regions for name in names},
    )


def _region_code_pattern(country: str, region: str) -> re.Pattern[str] | None:
    prefixes = (
        _validation_data(country)[f"{country}/{region}"].get("zip") if country in _REGIONAL_CODE_COUNTRIES else None
    )
    return re.compile(prefixes, re.ASCII | re.IGNORECASE) if prefixes else None


@cache
def _validation_data(country: str) -> dict[str, dict[str, str]]:
    return dict(i18naddress.load_validation_data(country.lower()))


def _normalise_postal_code(text: str, country: str, pointer: str) -> str:
    rules = _country_rules(country)
    code = clean_postal_code(text)
    if code == "" and rules.needs_code:
        raise unusable_value(pointer, "missing", f"An address in {country} needs a postal code")
    if code and rules.codes:
        code = rules.codes.canonical(code)
    if code is None:
        hint = (
            f"in {country} looks like {rules.codes.example}" if rules.codes else "may contain only letters and digits"
        )
        raise field_problem(pointer, "invalid_postal_code", f"A postal code {hint}")
    return code


def _is_valid_phone(text: str, country: str) -> bool:
    try:
        return phonenumbers.is_valid_number(phonenumbers.parse(text, country))
    except phonenumbers.NumberParseException:
        return False


def _normalise_phone(text: str, country: str, pointer: str) -> str:
    """Return the number in international format, such as "+1 212-555-0100"."""
    if not text.strip():
        return ""
    try:
        number = phonenumbers.parse(text, country)
    except phonenumbers.NumberParseException:
        number = None
    # The strict check may reject newly allocated ranges, so use it only where delivery depends on the phone.
    is_usable = phonenumbers.is_valid_number if country in PHONE_REQUIRED_COUNTRIES else phonenumbers.is_possible_number
    if number is None or not is_usable(number):
        detail = f"This is not a valid phone number in {country}. For another country, start with + and its code"
        raise field_problem(pointer, "invalid_phone", detail)
    reason = phonenumbers.is_possible_number_with_reason(number)
    # Adding a country code to a number without an area code would produce someone else's number.
    if reason == phonenumbers.ValidationResult.IS_POSSIBLE_LOCAL_ONLY:
        raise field_problem(pointer, "invalid_phone", "This phone number is missing its area code")
    return phonenumbers.format_number(number, phonenumbers.PhoneNumberFormat.INTERNATIONAL)


def address_lines(address: PostalAddress, country: str, *, is_latin: bool) -> list[str]:
    """Format an address as lines in its country's layout, omitting the phone. `country` is the country's name."""
    layout = _layout(address.country, is_latin=is_latin)
    street = f"{address.line1}\n{address.line2}"
    parts = {"%N": address.name, "%A": street, "%C": address.city, "%S": address.region, "%Z": address.postal_code}
    if address.region.startswith(_MUNICIPALITIES) and address.city[:2] == address.region[:2]:
        parts["%S"], parts["%C"] = "", max(address.city, address.region, key=len)
    parts["%D"] = "" if address.district in (address.city, parts["%C"]) else address.district
    # Drop rows whose fields are all empty, together with their literal symbols, such as 〒.
    rows = [row for row in layout.split("%n") if any(parts.get(code) for code in re.findall("%.", row))]
    rows += [code for code in parts if code not in layout]
    text = re.sub("%.", lambda code: parts.get(code[0], ""), "\n".join(rows))
    lines = [" ".join(line.split()).strip(", ") for line in text.split("\n")]
    return [line for line in (*lines, country) if line]


@cache
def _layout(country: str, *, is_latin: bool) -> str:
    """Return a country's address format, such as `%N%n%A%n%Z %C`, where `%n` is a newline and the rest are fields."""
    try:
        rules = i18naddress.get_validation_rules({"country_code": country})
    except ValueError:  # unknown country
        rules = i18naddress.get_validation_rules({})
    layout = str(rules.address_latin_format if is_latin else rules.address_format)
    return layout if "%D" in layout else layout.replace("%A", "%A%n%D")

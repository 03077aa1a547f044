"""The reader's language, and how the reader writes money, dates and addresses.

A browser that asks for a language without a catalogue, such as French, gets the shop's language. It keeps its own
formats, such as 12,50 €, unless they contain words.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Collection
from contextlib import suppress
from datetime import UTC, date, datetime, timedelta, tzinfo
from decimal import Decimal
from functools import cache, lru_cache
from typing import Final, Literal, NamedTuple

import i18naddress
from babel import Locale, UnknownLocaleError, dates, localedata, numbers, units

from services.contracts.addresses import COUNTRIES, DELIVERED_BY_PHONE, PostalAddress, address_lines
from services.contracts.catalogue.unit_prices import UNITS, net_quantity_of, price_per_base_unit
from services.contracts.currencies import MINOR_DIGITS
from services.contracts.prices import rate_text
from services.shared.language import shop_language, shop_language_tag
from services.shared.overlay import NO_OVERLAY, Overlay

_TAG: Final = re.compile(r"\s*([A-Za-z]{2,3}(?:-[A-Za-z0-9]{2,4}){0,2})\s*(?:;\s*q=([01](?:\.[0-9]{0,3})?))?\s*")
_HEADER_CHARS_MAX: Final = 200  # enough for a dozen languages
# Babel never unloads a locale, and all of them need 180 MB. Formats are limited to these languages and the shop's own.
_FORMAT_LANGUAGES: Final = (
    "ar bg bn ca cs da de el en es et fa fi fr ga he hi hr hu id is it ja ko lt lv ms mt nb nl no pl pt ro ru sk sl sr "
    "sv th tr uk vi zh"
)
_STAFF_PATHS: Final = ("/staff", "/account/second-factor")
_NAME_LAST: Final = frozenset({"zh", "ja", "ko"})
_ACCENTS: Final = dict.fromkeys(range(0x300, 0x370))  # the combining marks, which the order of names ignores
_TYPED_MOMENT: Final = "%Y-%m-%dT%H:%M"
_AMOUNT_CHARS_MAX: Final = 24  # the largest amount has 13 digits


class AddressForm(NamedTuple):
    """How a form asks for the postal code and the region. A kind is `zip`, `state` and so on, or empty if the country
    has no such part. `regions` has the choices if the country needs one of a list."""

    postal_kind: str = "postal"
    needs_postal_code: bool = False
    postal_example: str = ""
    region_kind: str = "region"
    needs_region: bool = False
    regions: tuple[tuple[str, str], ...] = ()
    has_district: bool = False
    needs_phone: bool = False


class Reader:
    """Writes values for one reader. `zone` is the shop's time zone."""

    def __init__(
        self, accept_language: str, chosen: str, zone: tzinfo, overlay: Overlay = NO_OVERLAY, path: str = "/"
    ) -> None:
        """`accept_language` is the browser's header. `chosen` is the language that the reader has chosen, or empty.
        If `path` is in the back office, a language also needs the staff's catalogue, so that no page mixes two."""
        self.languages = overlay.staff_languages if path.startswith(_STAFF_PATHS) else overlay.languages
        self.language, self._locale = negotiate(accept_language, chosen, self.languages)
        self._dates = _date_locale(self._locale, self.language)
        self._zone = zone
        self._overlay = overlay

    def text(self, message: str, **values: object) -> str:
        """Return a message in the reader's language, with its values."""
        return self.translated(message) % values

    def translated(self, text: str) -> str:
        """Return a text in the reader's language if a catalogue has it, and otherwise unchanged."""
        return self._overlay.translated(self.language, text)

    def number(self, value: float, digits: int = 0) -> str:
        return numbers.format_decimal(round(value, digits), locale=self._locale)

    def size(self, size_bytes: int) -> str:
        """Return a number of bytes in a unit that suits it."""
        power = min((len(str(size_bytes)) - 1) // 3, 3)
        unit = ("byte", "kilobyte", "megabyte", "gigabyte")[power]
        length: Literal["short", "long"] = "short" if power else "long"  # the short form of "2 bytes" is "2 byte"
        return units.format_unit(round(size_bytes / 1000**power, 1), f"digital-{unit}", length, locale=self.language)

    def duration(self, seconds: float) -> str:
        return dates.format_timedelta(round(seconds), threshold=2, locale=self.language)

    def money(self, amount: int, currency: str) -> str:
        """Return an amount of minor units with its currency."""
        return _money(amount, currency, self._locale)

    def amount(self, amount: int, currency: str) -> str:
        """Return an amount of minor units as the reader would type it."""
        return str(_major(amount, currency)).replace(".", numbers.get_decimal_symbol(self._locale))

    def parse_amount(self, text: str, currency: str) -> int | None:
        """Return the minor units of an amount that the reader has typed, or None if it is not an amount.

        A point and a comma both begin the cents, and groups of thousands are refused. So 1,250 euros cannot be
        misread. With three digits after the mark, only the reader's own mark is clear enough."""
        digits = MINOR_DIGITS.get(currency, 0)
        found = re.fullmatch(r"([0-9]+)(?:([.,])([0-9]+))?", unicodedata.normalize("NFKC", text[:_AMOUNT_CHARS_MAX]))
        if found is None or len(text) > _AMOUNT_CHARS_MAX:
            return None
        whole, mark, part = found[1], found[2], found[3] or ""
        if len(part) > digits or (len(part) == 3 and mark != numbers.get_decimal_symbol(self._locale)):
            return None
        return int(whole + part.ljust(digits, "0"))

    def net_quantity(self, net_quantity: str) -> str:
        """Return a `NetQuantity` as the reader would type it."""
        amount, _, unit = net_quantity.partition(" ")
        return f"{amount.replace('.', numbers.get_decimal_symbol(self._locale))} {_symbol(unit)}".strip()

    def parse_net_quantity(self, text: str) -> str | None:
        """Return the `NetQuantity` that the reader has typed, or None. As in `parse_amount`, three digits after the
        mark need the reader's own mark."""
        found = re.fullmatch(r"([0-9]{1,7})(?:([.,])([0-9]{1,4}))? *(\w+)", unicodedata.normalize("NFKC", text).lower())
        if found is None or found[4] not in UNITS:
            return None
        if len(found[3] or "") == 3 and found[2] != numbers.get_decimal_symbol(self._locale):
            return None
        return net_quantity_of(Decimal(f"{found[1]}.{found[3] or 0}"), found[4])

    def unit_price(self, price: int, currency: str, net_quantity: str) -> str:
        """Return the price per kilogram, litre or metre, such as "€8.00/l"."""
        amount, unit = price_per_base_unit(price, net_quantity)
        return f"{self.money(amount, currency)}/{_symbol(unit)}"

    def rate(self, rate: int) -> str:
        """Return a tax rate in percent, without the sign."""
        return rate_text(rate).replace(".", numbers.get_decimal_symbol(self._locale))

    def typed_moment(self, timestamp: str | None) -> str:
        """Return a service's timestamp as the value of a field for day and time, in the shop's time zone."""
        return datetime.fromisoformat(timestamp).astimezone(self._zone).strftime(_TYPED_MOMENT) if timestamp else ""

    def parse_moment(self, text: str) -> str | None:
        """Return the value of a field for day and time as the services take it, or None if it is not one."""
        try:
            local = datetime.strptime(text, _TYPED_MOMENT).replace(tzinfo=self._zone)
            return local.astimezone(UTC).isoformat()
        except (ValueError, OverflowError):
            return None

    def moment(self, timestamp: str) -> str:
        """Return the day and the time of a service's timestamp."""
        local = datetime.fromisoformat(timestamp).astimezone(self._zone)
        return _minute(local.replace(second=0, microsecond=0, tzinfo=None), self._dates)

    def deadline(self, timestamp: str) -> str:
        """Return a moment with its time zone. A reader in another zone must not miss it."""
        return f"{self.moment(timestamp)} ({self.zone_name(datetime.fromisoformat(timestamp))})"

    def zone_name(self, moment: datetime) -> str:
        """Return the name of the shop's time zone at a moment, such as "Mitteleuropäische Sommerzeit"."""
        return dates.get_timezone_name(moment.astimezone(self._zone), locale=self.language)

    def clock(self, timestamp: str | float, length: str = "short") -> str:
        """Return the time of day of a service's timestamp, or of seconds since 1970."""
        moment = datetime.fromisoformat(timestamp) if isinstance(timestamp, str) else datetime.fromtimestamp(timestamp)
        return dates.format_time(moment.astimezone(self._zone), length, locale=self._dates)

    def day(self, day: date) -> str:
        return dates.format_date(day, "medium", locale=self._dates)

    def now(self) -> datetime:
        """Return the present moment in the shop's time zone."""
        return datetime.now().astimezone(self._zone)

    def midnight(self, day: date, days_later: int = 0) -> str:
        """Return the beginning of a day in the shop's time zone, as the services take it."""
        begins = datetime.combine(day + timedelta(days_later), datetime.min.time(), self._zone)
        return begins.astimezone(self._zone).isoformat()

    @property
    def default_language(self) -> str:
        """The language of customers who ask for none."""
        return shop_language(self._overlay.languages)

    @property
    def country(self) -> str:
        """The country that the reader's browser suggests, or an empty text."""
        return str(self._locale.territory) if self._locale.territory in COUNTRIES else ""

    @property
    def writes_name_last(self) -> bool:
        """Whether the reader is used to addresses that begin with the province."""
        return self._locale.language in _NAME_LAST

    def countries(self, only: Collection[str] = ()) -> tuple[tuple[str, str], ...]:
        """Return an empty choice, and then the code and the name of each country, sorted by name. If `only` has codes,
        return just these countries."""
        countries = _countries(self.language)
        return tuple(one for one in countries if one[0] in only) if only else countries

    def country_name(self, code: str) -> str:
        return str(Locale(self.language).territories.get(code, code))

    def address_form(self, country: str) -> AddressForm:
        """Return the fields that an address in this country has. `country` may be empty, or any text."""
        return _address_form(country if country in COUNTRIES else "", is_latin=not self.writes_name_last)

    def address(self, address: PostalAddress) -> list[str]:
        """Return the lines of an address, in the order of its country. No part is left out."""
        lines = address_lines(address, self.country_name(address.country), is_latin=not self.writes_name_last)
        return [*lines, address.phone] if address.phone else lines


def language_name(language: str) -> str:
    """Return the name of a language in this language."""
    return Locale(language).get_display_name() or language


def negotiate(accept_language: str, chosen: str, languages: frozenset[str]) -> tuple[str, Locale]:
    """Return the language of the texts, and the locale of the formats."""
    return _negotiate(accept_language[:_HEADER_CHARS_MAX], chosen, languages, shop_language_tag())


@lru_cache(256)  # most browsers send one of a few headers
def _negotiate(accept_language: str, chosen: str, languages: frozenset[str], default: str) -> tuple[str, Locale]:
    tags = [found for part in accept_language.split(",") if (found := _TAG.fullmatch(part)) and float(found[2] or 1)]
    tags.sort(key=lambda tag: -float(tag[2] or 1))
    wanted = [locale for name in (*(tag[1].lower() for tag in tags), default) if (locale := _locale(name, languages))]
    spoken = next((locale.language for locale in wanted if locale.language in languages), "en")
    if chosen in languages and chosen != spoken:
        return chosen, next((locale for locale in wanted if locale.language == chosen), Locale(chosen))
    return spoken, wanted[0] if wanted else Locale(spoken)


@cache
def _date_locale(locale: Locale, language: str) -> Locale:
    """Return `locale`, unless its dates would put words of another language on a page in `language`."""
    is_usable = locale.language == language or not any(map(str.isalpha, _minute(datetime(2000, 1, 1), locale)))
    return locale if is_usable else Locale(language)


def _locale(tag: str, languages: frozenset[str]) -> Locale | None:
    """Return the locale of a tag such as `en-de`. If Babel does not know the country, return that of the language."""
    return _locales(languages).get(tag) or (_locale(tag.rpartition("-")[0], languages) if "-" in tag else None)


@cache
def _locales(languages: frozenset[str]) -> dict[str, Locale]:
    """Return the locales by tag. Babel never sees a client's tag, because it is slow to reject one and remembers it."""
    offered, locales = languages.union(_FORMAT_LANGUAGES.split()), {}
    for name in (name for name in localedata.locale_identifiers() if name.partition("_")[0] in offered):
        with suppress(UnknownLocaleError):
            for spelling in (name, re.sub("_[A-Z][a-z]{3}", "", name)):  # browsers omit the script of zh_Hans_CN
                locales[spelling.lower().replace("_", "-")] = Locale.parse(spelling)
    return locales


@lru_cache(4096)  # Babel needs 0.1 ms, and a list has the same prices again and again
def _money(amount: int, currency: str, locale: Locale) -> str:
    return numbers.format_currency(_major(amount, currency), currency, locale=locale, decimal_quantization=False)


@lru_cache(4096)  # most events of an order happen in the same minute
def _minute(moment: datetime, locale: Locale) -> str:
    day, time = dates.format_date(moment, locale=locale), dates.format_time(moment.time(), "short", locale=locale)
    return f"{day} {time}"


def _major(amount: int, currency: str) -> Decimal:
    return Decimal(amount).scaleb(-MINOR_DIGITS.get(currency, 0))


@cache
def _countries(language: str) -> tuple[tuple[str, str], ...]:
    names = {**Locale("en").territories, **Locale(language).territories}  # a rare language lacks some

    def place(code: str) -> bytes:
        if language == "zh":  # this encoding has the common characters in the order of their pinyin
            return str(names[code]).encode("gb18030")
        return unicodedata.normalize("NFKD", names[code]).casefold().translate(_ACCENTS).encode()

    return (("", ""), *((code, names[code]) for code in sorted(COUNTRIES, key=place)))


@cache
def _address_form(country: str, *, is_latin: bool) -> AddressForm:
    def is_familiar(name: str) -> bool:
        return name.isascii() if is_latin else unicodedata.east_asian_width(name[0]) == "W"

    try:
        rules = i18naddress.get_validation_rules({"country_code": country})
    except ValueError:  # the library does not know this country
        return AddressForm()
    if not country:
        return AddressForm()
    needs_region = "country_area" in rules.required_fields
    names: dict[str, str] = {}  # a region has a name in each language and script of its country
    for key, name in rules.country_area_choices if needs_region else ():
        if key not in names or (is_familiar(name) and not is_familiar(names[key])):
            names[key] = name
    # The library has Chinese and Japanese names in their usual order, which is not that of their characters.
    regions = sorted(names.items(), key=lambda region: region[1]) if is_latin else names.items()
    return AddressForm(
        rules.postal_code_type if "postal_code" in rules.allowed_fields else "",
        "postal_code" in rules.required_fields and country not in DELIVERED_BY_PHONE,
        next(iter(rules.postal_code_examples), ""),
        rules.country_area_type if "country_area" in rules.allowed_fields else "",
        needs_region,
        (("", ""), *regions) if names else (),
        has_district=country in DELIVERED_BY_PHONE,
        needs_phone=country in DELIVERED_BY_PHONE,
    )


def _symbol(unit: str) -> str:
    return unit.replace("2", "²").replace("3", "³")

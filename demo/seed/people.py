"""Generates customers and their postal addresses deterministically from a seed.

Their emails are undeliverable, because `example.com` is reserved (RFC 2606).
"""

from __future__ import annotations

import random
from typing import Any, Final, NamedTuple

import msgspec
from msgspec import Struct

from demo.seed.products import seed_tag
from services.contracts.addresses import AddressInput
from services.orders.catalogue.search.words import tokenise
from services.users.api.bodies import Registration

_ADDRESS_COUNTS: Final = (1, 1, 1, 2, 2, 3)


class Locale(NamedTuple):
    """A country with typical names and addresses. In streets, `{}` stands for the house number. In postal codes and
    phone numbers, `#` stands for a digit and `@` for a letter."""

    country: str
    first_names: str
    last_names: str
    streets: str
    cities: str
    postal_code: str
    phone: str


_LOCALES: Final = (
    Locale(
        "DE", "Anna Lukas Mia Jonas Emma Paul Hannah Felix Lena Jürgen Käthe Moritz",
        "Müller Schmidt Schneider Fischer Weber Wagner Becker Hoffmann Schäfer Krüger",
        "Lindenstraße {}|Hauptstraße {}|Am Markt {}|Gartenweg {}|Schillerstraße {}",
        "Berlin|Hamburg|Köln|Leipzig|Freiburg|Kassel", "1####", "+49 30 ######",
    ),
    Locale(
        "FR", "Camille Louis Chloé Hugo Inès Jules Zoé Léo Manon Théo Élise Noé",
        "Martin Bernard Dubois Moreau Laurent Lefèvre Garnier Faure Rousseau Mercier",
        "{} rue de la Gare|{} avenue Victor Hugo|{} place du Marché|{} rue des Lilas",
        "Paris|Lyon|Nantes|Lille|Toulouse|Rennes", "7####", "+33 1 ## ## ## ##",
    ),
    Locale(
        "GB", "Olivia George Amelia Harry Isla Jack Grace Oscar Freya Arthur Ruby Alfie",
        "Smith Jones Taylor Brown Wilson Evans Thomas Walker Wright Clarke",
        "{} High Street|{} Church Lane|{} Station Road|{} Mill Close|{} Queens Avenue",
        "London|Leeds|Bristol|York|Norwich|Cardiff", "LS1 #@@", "+44 20 #### ####",
    ),
    Locale(
        "ES", "Lucía Hugo Sofía Mateo Martina Leo Paula Álvaro Carmen Diego Elena Iñigo",
        "García Fernández González López Martínez Sánchez Pérez Gómez Ruiz Núñez",
        "Calle Mayor {}|Calle del Sol {}|Avenida de América {}|Plaza Nueva {}",
        "Madrid|Sevilla|Zaragoza|Valencia|Granada|Málaga", "2####", "+34 91 ### ####",
    ),
    Locale(
        "IT", "Giulia Leonardo Sofia Francesco Aurora Lorenzo Alice Matteo Chiara Niccolò",
        "Rossi Russo Ferrari Esposito Bianchi Romano Colombo Ricci Marino Greco",
        "Via Roma {}|Via Garibaldi {}|Corso Italia {}|Piazza del Popolo {}",
        "Roma|Milano|Torino|Bologna|Firenze|Napoli", "4####", "+39 06 ### ####",
    ),
    Locale(
        "NL", "Emma Daan Julia Sem Sanne Lars Fleur Bram Lotte Thijs",
        "Jansen Bakker Visser Smit Meijer Mulder Bos Vos Peters Hendriks",
        "Kerkstraat {}|Dorpsstraat {}|Molenweg {}|Keizersgracht {}",
        "Amsterdam|Utrecht|Groningen|Delft|Haarlem", "1### @@", "+31 20 ### ####",
    ),
    Locale(
        "SE", "Alice Lucas Maja William Elsa Oskar Åsa Björn Saga Nils",
        "Andersson Johansson Karlsson Nilsson Lindqvist Öberg Svensson Berglund Sjöström Åkesson",
        "Storgatan {}|Skolgatan {}|Kungsgatan {}|Björkvägen {}",
        "Stockholm|Göteborg|Malmö|Uppsala|Umeå", "1## ##", "+46 8 ### ## ##",
    ),
    Locale(
        "PL", "Zofia Antoni Julia Jan Maja Stanisław Hanna Łukasz Zuzanna Piotr",
        "Nowak Kowalski Wiśniewski Wójcik Kamiński Lewandowski Zieliński Woźniak Mazur Krawczyk",
        "ul. Polna {}|ul. Długa {}|ul. Szkolna {}|al. Niepodległości {}",
        "Warszawa|Kraków|Gdańsk|Wrocław|Poznań", "0#-###", "+48 22 ### ## ##",
    ),
)  # fmt: skip


class SeedUser(Struct, frozen=True):
    """A customer, in the form of API request bodies."""

    account: Registration
    addresses: tuple[AddressInput, ...]


def generate_user(seed: int, number: int, password: str) -> SeedUser:
    """Return customer `number` of a seed, counting from 1."""
    rng = random.Random(f"user {seed} {number}")
    locale = rng.choice(_LOCALES)
    first = rng.choice(locale.first_names.split())
    last = rng.choice(locale.last_names.split())
    local_part = ".".join((_to_ascii(first), _to_ascii(last), f"{seed_tag(seed).lower()}-{number}"))
    account = {
        "email": f"{local_part}@example.com",
        "password": password,
        "name": f"{first} {last}",
        "age": 18 + min(int(rng.gammavariate(3.0, 9.0)), 77),
    }
    addresses = tuple(
        msgspec.convert(_address(rng, locale, f"{first} {last}"), AddressInput)
        for _ in range(rng.choice(_ADDRESS_COUNTS))
    )
    return SeedUser(msgspec.convert(account, Registration), addresses)


def _address(rng: random.Random, locale: Locale, name: str) -> dict[str, Any]:
    street = rng.choice(locale.streets.split("|")).format(rng.randint(1, 180))
    city = rng.choice(locale.cities.split("|"))
    return {
        "name": name,
        "line1": street,
        "line2": f"c/o {rng.choice(locale.last_names.split())}" if rng.random() < 0.1 else "",
        "postal_code": _fill_pattern(rng, locale.postal_code),
        "city": city,
        "region": city if locale.country in ("ES", "IT") else "",  # these require a province, named after the city
        "country": locale.country,
        "phone": _fill_pattern(rng, locale.phone) if rng.random() < 0.7 else "",
    }


def _fill_pattern(rng: random.Random, pattern: str) -> str:
    alphabets = {"#": "0123456789", "@": "BEFGHJLNPRTUWXY"}
    return "".join(rng.choice(alphabets.get(character, character)) for character in pattern)


def _to_ascii(name: str) -> str:
    folded = "".join(tokenise(name))
    assert folded.isascii(), name
    return folded

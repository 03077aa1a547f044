"""The services store and exchange only what the last release understands, unless the change is declared.

The first test checks the services. The others edit a small module, to show what the first one would report.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path

import pytest

import kvstore
from services.orders.migrations import MIGRATIONS
from services.shared.store.migrations import Release
from services.shared.store.owners import Service
from tests.compatibility.schemas.advice import HOW_TO_DECLARE, check_changes, check_gate
from tests.compatibility.schemas.comparison import find_changes
from tests.compatibility.schemas.declared import GATED, HARMLESS
from tests.compatibility.schemas.discovery import describe_modules, discover
from tests.compatibility.schemas.listing import Describer, read_last_release


def test_changes_do_not_break_last_release() -> None:
    version, released = read_last_release()
    current = discover()
    problems = list(check_changes(find_changes(released, current.listing), current.always_written, GATED, HARMLESS))
    problems += filter(None, (check_gate(name, gate, version) for name, gate in GATED.items()))
    if problems:
        pytest.fail("\n".join([f"These changes could break {version}:", *problems, HOW_TO_DECLARE]), pytrace=False)


def test_listing_is_of_current_version() -> None:
    assert read_last_release()[0] == kvstore.__version__, "run `python -m tests.compatibility.schemas`"


_MODULE = """
from enum import StrEnum
from typing import Annotated, Literal
from msgspec import UNSET, Meta, Struct, UnsetType, field, json
from services.shared.api.endpoints import post
from services.shared.http.bodies import RequestBody
from services.shared.work import jobs

PARCELS = b"orders/parcel/"
handlers = {"ship": print}

class State(StrEnum):
    OPEN = "open"

class Line(Struct, array_like=True):
    sku: Annotated[str, Meta(max_length=64)]

class Parcel(Struct, tag_field="v", tag=1):
    lines: list[Line]
    grams: int = 0

class Cookie(Struct):
    language: str

class Debit(Struct, forbid_unknown_fields=True):
    amount: int

class ParcelInput(RequestBody):
    carrier: str

class ParcelBody(Struct):
    size: Literal["small"]

class Cache(Struct):
    hits: int

class Endpoints:
    @post("/v1/parcels", {201: ParcelBody})
    async def ship(self, call, body: ParcelInput):
        json.decode(call.cookie, type=Cookie)
        json.Decoder(list[Debit])
        jobs.put(call.service, "ship", "7", once=True)
"""
_GATE = Release(Service.ORDERS, 99, "99.0.0")
Edit = Callable[..., list[str]]


@pytest.fixture
def edit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Edit:
    """Return a function that replaces text in `_MODULE`, and returns the resulting advice."""

    def describe(source: str, path: Path) -> Describer:
        path.write_text(source)
        spec = spec_from_file_location("services.sample", path)
        module = module_from_spec(spec)
        monkeypatch.setitem(sys.modules, spec.name, module)
        spec.loader.exec_module(module)
        return describe_modules([module])

    def advise(before: str, after: str, gated: str = "", harmless: dict[str, str] | None = None) -> list[str]:
        assert before in _MODULE
        old = describe(_MODULE, tmp_path / "old.py")
        new = describe(_MODULE.replace(before, after), tmp_path / "new.py")
        gates = {gated: _GATE} if gated else {}
        return list(check_changes(find_changes(old.listing, new.listing), new.always_written, gates, harmless or {}))

    return advise


@pytest.mark.parametrize(
    ("before", "after", "name"),
    [
        ("grams: int = 0", "grams: int = 0; is_gift: bool = False", "sample.Parcel.is_gift"),
        ('OPEN = "open"', 'OPEN = "open"; LOST = "lost"', "sample.State.lost"),
        ('"ship": print', '"ship": print, "wrap": print', "job.wrap"),
        ('"ship", "7"', '"wrap", "7"', "job.wrap"),
        ("once=True", "is_urgent=True", "job.ship.is_urgent"),
        ("Cache(Struct)", 'Cache(Struct, tag_field="v", tag=1)', "sample.Cache"),
        ("PARCELS =", 'GIFTS = b"orders/gift/%d"; PARCELS =', "key.orders/gift/"),
        ("language: str", "language: str; theme: int = 0", "sample.Cookie.theme"),
        ("amount: int", "amount: int; fee: int | UnsetType = UNSET", "sample.Debit.fee"),
        ('"small"', '"small", "large"', "sample.ParcelBody.size.large"),
        ("grams: int", "grams: float", "sample.Parcel.grams"),
        ("grams: int = 0", "grams: int = 1", "sample.Parcel.grams"),
        ("max_length=64", "max_length=99", "sample.Line.sku"),
        (", array_like=True", "", "sample.Line.sku"),
        ("tag=1", "tag=2", "sample.Parcel.(struct)"),
    ],
)
def test_change_fails_until_declared(edit: Edit, before: str, after: str, name: str) -> None:
    (advice,) = edit(before, after)
    assert advice.startswith(f'"{name}" ')
    assert "add it to GATED" in advice
    assert edit(before, after, gated=name) == []
    assert edit(before, after, harmless={name: "The last release never reads it."}) == []


@pytest.mark.parametrize(
    ("before", "after", "name", "expected"),
    [
        ("grams: int = 0", "", "sample.Parcel.grams", "removed or renamed"),
        ("size:", "format:", "sample.ParcelBody.size", "removed or renamed"),
        ("/v1/parcels", "/v1/boxes", "endpoint.sample /v1/parcels POST 201", "removed or renamed"),
        ("grams: int = 0", "grams: int", "sample.Parcel.grams", "Give it a default"),
        ("carrier: str", "carrier: str; speed: int", "sample.ParcelInput.speed", "Give it a default"),
        ("amount: int", "amount: int; fee: int = 0", "sample.Debit.fee", "omit_defaults=True"),
        ("hits", "misses", "sample.Cache.misses", "is not a change"),
    ],
)
def test_gate_does_not_excuse(edit: Edit, before: str, after: str, name: str, expected: str) -> None:
    (advice,) = (advice for advice in edit(before, after, gated=name) if advice.startswith(f'"{name}" '))
    assert expected in advice


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ("Parcel", "Package"),
        ("Line", "Item"),
        ("OPEN", "PENDING"),
        ("grams: int = 0", 'weight: int = field(default=0, name="grams")'),
        ("list[Line]", "tuple[Line, ...]"),
        ("hits: int", "misses: float"),
        ("carrier: str", "carrier: str; speed: int = 0"),
        ('Literal["small"]', 'Literal["small"]; price: int = 0'),
    ],
)
def test_compatible_change_needs_no_declaration(edit: Edit, before: str, after: str) -> None:
    assert edit(before, after) == []


def test_ineffective_gate_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    assert "already enabled" in check_gate("job.wrap", _GATE, _GATE.version)
    assert "another service" in check_gate("users.records.User.title", _GATE, "3.1.0")
    assert "never enabled" in check_gate("job.wrap", _GATE, "3.1.0")
    monkeypatch.setattr(MIGRATIONS, "steps", [_GATE])
    assert "No code checks" in check_gate("job.wrap", _GATE, "3.1.0")

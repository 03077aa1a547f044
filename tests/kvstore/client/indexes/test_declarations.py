"""Which types can be indexed, and that their values sort and match as in Python."""

from __future__ import annotations

import enum
from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from typing import Annotated, Any, Literal, NamedTuple, TypedDict
from uuid import UUID

import msgspec
import pydantic
import pytest

from kvstore import Index, RecordMismatch, Unique
from tests.kvstore.client.indexes.ledger import scanned


class Colour(enum.Enum):
    RED = "a"
    BLUE = "b"


class Size(enum.IntEnum):
    SMALL = 2
    LARGE = 10


class AnyCase(enum.StrEnum):
    RED = "red"

    @classmethod
    def _missing_(cls, value):
        return cls.RED


TOKYO = timezone(timedelta(hours=9))
ASCENDING = [
    (str, ["", "\0", "\1", "a", "a\0", "ab", "é", "\uffff", "😀"]),
    (int, [-(10**18), -10, -9, 0, 9, 10, 10**18]),
    (Decimal, [Decimal(text) for text in ("-1E+3", "-1.25", "-1.2", "0.00", "1E-7", "0.1", "0.10001", "1.0", "1E+30")]),
    (bool | None, [None, False, True]),
    (Colour, list(Colour)),
    (Size | None, [None, *Size]),
    (Literal["new", "paid"], ["new", "paid"]),
    (UUID, [UUID(int=1), UUID(int=2**127)]),
    (date, [date.min, date(2027, 1, 8), date.max]),
    (datetime, [datetime(2027, 1, 8, 8, tzinfo=TOKYO), datetime(2027, 1, 8, 0, 0, 0, 10, tzinfo=UTC)]),
]


@pytest.mark.parametrize("use_pydantic", [False, True])
async def test_values_sort_and_match_as_in_python(kv, use_pydantic):
    naive = pydantic.NaiveDatetime if use_pydantic else Annotated[datetime, msgspec.Meta(tz=False, title="local")]
    for number, (kind, values) in enumerate([*ASCENDING, (naive, [datetime.min, datetime.max])]):
        row = pydantic.create_model("Row", x=(kind, ...)) if use_pydantic else make_dataclass("Row", [("x", kind)])
        rows = kv.collection(number, row, indexes={"x": Index("x")})
        await rows.put_many({-position: row(x=value) for position, value in enumerate(values)})
        assert [item.value.x async for item in rows.by("x").scan()] == values
        for position, value in enumerate(values):
            assert await scanned(rows.by("x"), prefix=value) == [-position]


async def test_old_record_has_the_default_of_a_new_field(kv):
    class Row(msgspec.Struct, rename="camel", omit_defaults=True):
        pay_state: Colour = Colour.BLUE

    class Model(pydantic.BaseModel):
        pay_state: Colour = pydantic.Field(Colour.BLUE, alias="payState")

    class Partial(TypedDict, total=False):
        payState: str

    await kv.put_many({("rows", 1): "{}", ("rows", 2): '{"payState": "a"}'})
    for kind in (Row, Model):
        rows = kv.collection("rows", kind, indexes={"state": Index("pay_state")})
        assert await scanned(rows.by("state"), prefix=Colour.BLUE) == [1]
    rows = kv.collection("rows", Partial, indexes={"optional": Index("payState")})
    assert await scanned(rows.by("optional"), prefix=None) == [1]


async def test_old_record_without_a_fixed_default_stops_the_build(kv):
    @dataclass
    class Row:
        at: date = field(default_factory=date.today)

    await kv.put(("rows", 1), "{}")
    with pytest.raises(RecordMismatch, match="lacks the field 'at'"):
        await kv.collection("rows", Row, indexes={"at": Index("at")}).build_indexes()


class ByField(pydantic.BaseModel):
    x: str
    other: str = ""

    @pydantic.field_validator("x")
    @classmethod
    def lower(cls, value, info):
        return value.lower()


class ByModel(pydantic.BaseModel):
    x: str

    @pydantic.model_validator(mode="after")
    def lower(self):
        self.x = self.x.lower()
        return self


class ByRawModel(pydantic.BaseModel):
    x: str

    @pydantic.model_validator(mode="before")
    @classmethod
    def lower(cls, data):
        return {"x": data["x"].lower()}


class ByConfig(pydantic.BaseModel, str_to_lower=True):
    x: str


class ByHook(pydantic.BaseModel):
    x: str

    def model_post_init(self, context):
        self.x = self.x.lower()


@dataclass
class ByPostInit:
    x: str

    def __post_init__(self):
        self.x = self.x.lower()


def model_of(kind, default=...):
    return pydantic.create_model("Row", x=(kind, default))


@pytest.mark.parametrize(
    "kind",
    [
        ByField,
        ByModel,
        ByRawModel,
        ByConfig,
        ByHook,
        ByPostInit,
        pydantic.dataclasses.dataclass(make_dataclass("Row", [("x", str)])),
        model_of(Annotated[str, pydantic.BeforeValidator(str.lower)] | None),
        model_of(Annotated[str, pydantic.StringConstraints(strip_whitespace=True)]),
        model_of(str, pydantic.Field("", validation_alias=pydantic.AliasChoices("x", "old"))),
        model_of(AnyCase),
        make_dataclass("Row", [("x", AnyCase)]),
    ],
)
async def test_field_that_may_change_when_read_needs_confirmation(kv, kind):
    with pytest.raises(TypeError, match="as_stored=True"):
        kv.collection("rows", kind, indexes={"x": Unique("x")})
    rows = kv.collection("rows", kind, indexes={"x": Unique("x", as_stored=True)})
    await rows.put(1, kind(x=AnyCase.RED))
    assert (await rows.by("x").get_item("red")).key == 1


@pytest.mark.parametrize(
    "kind", [ByField, ByConfig, model_of(Annotated[str, pydantic.AfterValidator(str.lower)] | None)]
)
async def test_lookup_passes_the_fields_own_validators(kv, kind):
    rows = kv.collection("rows", kind, indexes={"x": Unique("x", as_stored=True)})
    await rows.put(1, kind(x="Ada"))
    assert (await rows.by("x").get("ADA")).x == "ada"
    assert await scanned(rows.by("x"), prefix="ADA") == [1]
    assert await scanned(rows.by("x"), start="B", end="b") == [1]
    with pytest.raises(TypeError, match="is text"):
        await rows.by("x").get(7)


async def test_checks_and_other_fields_validators_need_no_confirmation(kv):
    kv.collection("rows", ByField, indexes={"other": Index("other")})
    constrained = model_of(Annotated[str, pydantic.Field(max_length=5, pattern="[a-z]")])
    rows = kv.collection("more", constrained, indexes={"x": Index("x")})
    assert await scanned(rows.by("x")) == []


class Pair(NamedTuple):
    x: str


@pytest.mark.parametrize(
    ("kind", "message"),
    [
        (Any, "needs a collection of a dataclass"),
        (Pair, "needs a collection of a dataclass"),
        (make_dataclass("Row", [("y", str)]), "Row has no field 'x' to index, only y"),
        *[(make_dataclass("Row", [("x", kind)]), "cannot be indexed") for kind in (float, list[str], int | str, Any)],
        *[(model_of(kind), "cannot be indexed") for kind in (float, list[str], int | str, Any, ByConfig)],
    ],
)
async def test_unsuitable_type_is_rejected(kv, kind, message):
    with pytest.raises(TypeError, match=message):
        kv.collection("rows", kind, indexes={"x": Index("x")})

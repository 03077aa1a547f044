"""Pydantic models as the values of collections and queues."""

from __future__ import annotations

import asyncio
import math
from datetime import date
from decimal import Decimal
from typing import Any, Literal
from uuid import UUID

import pytest
from pydantic import BaseModel, ConfigDict, Field, RootModel, SecretStr
from pydantic.dataclasses import dataclass

from kvstore import Client, Record, RecordMismatch, Transaction, TypedJob
from kvstore.client.collections.values import ValueCodec


class Line(BaseModel):
    price: Decimal
    weight: float | None = None


class HeavyLine(Line):
    pallets: int


class Order(BaseModel):
    model_config = ConfigDict(strict=True, extra="allow")

    due: date = Field(alias="dueDate")
    lines: list[Line]


class Login(BaseModel):
    password: SecretStr


class Entity(BaseModel):
    """A model that is compared by id only, as domain entities often are."""

    id: int
    draft: str = Field("", exclude=True)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Entity) and self.id == other.id

    def __hash__(self) -> int:
        return self.id


class NamedEntity(Entity):
    name: str


class Renamed(BaseModel):
    city: str | None = Field(None, deprecated=True)


@dataclass
class Tree:
    tags: list[str] = Field(default_factory=list)
    parent: Tree | None = None


LINE = Line(price=Decimal("1.10"))
ORDER = Order.model_validate({"dueDate": date(2026, 1, 2), "lines": [LINE], "note": "extra"})


@pytest.mark.parametrize(
    ("value_type", "value"),
    [
        (Order, ORDER),
        (Renamed, Renamed(city=None)),  # without a DeprecationWarning
        (set[Entity], {Entity(id=1, draft="")}),
        (Literal["a", 1], 1),  # msgspec 0.21 cannot inspect this type, and we inspect types once Pydantic is loaded
        (dict[str, list[Line | None]], {"a": [LINE, None]}),
        (RootModel[Order | Line], RootModel[Order | Line](LINE)),
    ],
)
def test_model_round_trips(value_type: object, value: object) -> None:
    codec: ValueCodec[object] = ValueCodec(value_type)
    assert codec.decode(Record(b"k", codec.encode(b"k", value), 1, 1, 1)) == value


@pytest.mark.parametrize(
    ("value_type", "value", "error", "reason"),
    [
        (Line, {"price": "1"}, TypeError, "would be read back as Line"),
        (Line, HeavyLine(price=Decimal(1), pallets=2), TypeError, "would be read back as Line"),
        (Line, LINE.model_copy(update={"weight": "heavy"}), TypeError, "Line.weight: Input should be a valid number"),
        (Line, Line(price=Decimal(1), weight=math.nan), ValueError, "weight` is nan"),
        (Login, Login(password=SecretStr("secret")), ValueError, "password` is SecretStr"),
        (RootModel[Entity], RootModel[Entity](NamedEntity(id=1, draft="", name="Ada")), TypeError, "back as Entity"),
        (set[Entity], {Entity(id=1, draft="unsaved")}, ValueError, "draft` is 'unsaved'"),
        (Line, Line.model_construct(), TypeError, "Line.price: Field required"),
        (Any, LINE, TypeError, "would be read back as {"),
    ],
)
def test_model_that_would_not_round_trip_is_rejected(
    value_type: object, value: object, error: type[Exception], reason: str
) -> None:
    with pytest.raises(error, match=reason):
        ValueCodec[object](value_type).encode(b"k", value)


def test_pydantic_field_in_plain_dataclass_is_rejected() -> None:
    with pytest.raises(TypeError, match=r"tags uses pydantic\.Field"):
        ValueCodec[object](dict[str, Tree | None])
    assert ValueCodec[RootModel[Tree]](RootModel[Tree]).decode(Record(b"k", b"{}", 1, 1, 1)).root.tags == []


async def test_collection_validates_models_and_protects_unknown_fields(kv: Client) -> None:
    lines = kv.collection("lines", Line)
    id = UUID(int=7)
    await lines.put(id, LINE)
    assert [(item.key, item.value) async for item in lines.scan()] == [(id, LINE)]

    await kv.put(lines.key(id), "{}")
    with pytest.raises(RecordMismatch, match=r"Line\.price: Field required"):
        await lines.get(id)

    await kv.put(lines.key(id), '{"price": "1", "pallets": 2}')
    async with kv.transaction() as txn:
        await lines.within(txn).get(id)
        lines.within(txn).put(id, LINE)
    assert await lines.get(id) == LINE
    assert (await kv.collection("lines").get(id))["pallets"] == 2


async def test_handler_receives_model_instance(kv: Client) -> None:
    orders = kv.queue("orders", Order)
    handled = asyncio.Queue[Order]()

    async def handle(_txn: Transaction, job: TypedJob[Order]) -> None:
        handled.put_nowait(job.value)

    await orders.put(ORDER)
    async with asyncio.TaskGroup() as tasks:
        worker = tasks.create_task(orders.work(handle))
        assert await handled.get() == ORDER
        worker.cancel()

"""The guide's recipe for renaming a field, with the programs of each two adjacent steps running side by side."""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import dataclass, make_dataclass, replace
from pathlib import Path
from typing import Any

import pytest

import kvstore
from bench.rig.environment import ROOT
from bench.rig.patience import PATIENCE_S

REQUIRED = (str,)
OPTIONAL = (str | None, None)


@pytest.fixture
def open_client(tmp_path: Path) -> Iterator[Any]:
    with ExitStack() as clients:
        yield lambda: clients.enter_context(kvstore.open_embedded_sync(tmp_path, timeout_s=PATIENCE_S))


class Program:
    """One version of a program, which has a `Unique` on the field `index`, and stores an address in `writes`."""

    def __init__(self, kv: kvstore.SyncClient, index: str, writes: list[str], **fields: tuple[Any, ...]) -> None:
        self.kv = kv
        self.index = index
        self.writes = writes
        self.kind = make_dataclass("Customer", [(name, *spec) for name, spec in fields.items()])
        self.customers = kv.collection("customers", self.kind, indexes={index: kvstore.Unique(index)})
        self.customers.build_indexes()

    def register(self, number: int, address: str) -> None:
        self.customers.put(number, self.kind(**dict.fromkeys(self.writes, address)))


def test_uniqueness_and_lookups_hold_throughout(open_client: Any) -> None:
    kv = open_client()
    section = (ROOT / "docs/store/guide.md").read_text(encoding="utf-8").partition("## Renaming a field")[2]
    guide = {"kv": kv, "dataclass": dataclass, "replace": replace, "Unique": kvstore.Unique, "__name__": __name__}
    exec(section.partition("```python")[2].partition("```")[0], guide)
    kv.close()  # it declares the old index
    guide["kv"] = open_client()
    numbers = itertools.count(2)
    addresses = ["ada@example.com"]
    programs = [Program(open_client(), "mail", ["mail"], mail=REQUIRED)]

    def deploy(index: str, writes: list[str], **fields: tuple[Any, ...]) -> Any:
        """Check the previous program beside a new one. Return a collection without indexes, for `migrate`."""
        programs.append(Program(open_client(), index, writes, **fields))
        for program in programs[-2:]:
            addresses.append(f"{len(addresses)}@example.com")
            program.register(next(numbers), addresses[-1])
        for program, address in itertools.product(programs[-2:], addresses):
            assert program.customers.by(program.index).get(address) is not None
            with pytest.raises(kvstore.NotUnique):
                program.register(0, address)
        return guide["kv"].collection("customers", programs[-1].kind)

    deploy("mail", ["mail"], mail=REQUIRED, email=OPTIONAL)
    customers = deploy("mail", ["mail", "email"], mail=REQUIRED, email=OPTIONAL)
    guide["migrate"](customers, lambda customer: replace(customer, email=customer.mail))
    deploy("email", ["mail", "email"], mail=OPTIONAL, email=OPTIONAL)
    assert guide["kv"].drop_index("customers", "mail")
    customers = deploy("email", ["email"], mail=OPTIONAL, email=OPTIONAL)
    guide["migrate"](customers, lambda customer: replace(customer, mail=None))
    customers = deploy("email", ["email"], email=OPTIONAL)
    guide["migrate"](customers, lambda customer: replace(customer, email=customer.email.upper()))
    assert [item.value.email for item in customers.scan()] == [address.upper() for address in addresses]

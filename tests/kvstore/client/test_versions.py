"""An old and a new version of a program share records, and a rewrite loses neither a field nor an expiry."""

from __future__ import annotations

from dataclasses import dataclass, field
from uuid import uuid4

import msgspec
import pydantic
import pytest

import kvstore
from kvstore import Index, RecordMismatch, Unique


@dataclass
class User:
    name: str
    visits: int = 0


@dataclass
class NewUser(User):
    blocked: bool = False
    logins: int | None = None


class UserStruct(msgspec.Struct):
    name: str
    visits: int = 0


class UserModel(pydantic.BaseModel):
    name: str
    visits: int = 0


@pytest.fixture
def name():
    """A collection that no other test has read, because the process remembers keys."""
    return uuid4().hex


@pytest.fixture
async def new(kv, name):
    collection = kv.collection(name, NewUser)
    await collection.put(1, NewUser("Ada", blocked=True))
    return collection


@pytest.fixture
def old(kv, name, new):
    return kv.collection(name, User, indexes={"name": Unique("name")})


async def first(items):
    (item,) = [item async for item in items]
    return item.value


async def first_on_page(page):
    return (await page).records[0].revision


async def read_from_watch(kv, users):
    async with users.watch(from_revision=1) as changes:
        return (await anext(changes)).value


async def read_from_txn(kv, users):
    return users.decode((await kv.txn(success=[users.get_op(1)])).ranges[0].records[0]).value


READS = {
    "get": lambda kv, users: users.get(1),
    "get_item": lambda kv, users: users.get_item(1),
    "get_many": lambda kv, users: users.get_many([1]),
    "scan": lambda kv, users: first(users.scan()),
    "page": lambda kv, users: first_on_page(users.page()),
    "lookup": lambda kv, users: users.by("name").get_item("Ada"),
    "index scan": lambda kv, users: first(users.by("name").scan()),
    "watch": read_from_watch,
    "get_op": read_from_txn,
    "transaction": lambda kv, users: kv.run_transaction(lambda txn: users.within(txn).get(1)),
}


async def put_in_transaction(kv, users, user):
    async with kv.transaction() as txn:
        users.within(txn).put(1, User("first"))
        users.within(txn).put(1, user)


async def put_if_unchanged(kv, users, user):
    revision = (await users.get_item(1)).revision
    assert await kv.txn([users.unchanged(1, revision)], [users.put_op(1, user)])


async def read_and_put(kv, users, user):
    async with kv.transaction() as txn:
        await users.within(txn).get(1)
        users.within(txn).put(1, user)
        users.within(txn).put(1, user)


WRITES = {
    "put": lambda kv, users, user: users.put(1, user),
    "transaction": read_and_put,
    "transaction without a read": put_in_transaction,
}
OPERATIONS = {
    "put_many": lambda kv, users, user: users.put_many({2: User("Bob"), 1: user}),
    "put_op": put_if_unchanged,
    "nested put_op": lambda kv, users, user: kv.txn(
        [users.absent(1)], failure=[kvstore.Txn((), (users.put_op(1, user),))]
    ),
}
each_write = pytest.mark.parametrize("write", WRITES.values(), ids=WRITES)


@pytest.mark.parametrize("kind", [User, UserStruct, UserModel])
async def test_transaction_keeps_unknown_fields(kv, name, new, kind):
    users = kv.collection(name, kind)
    async with kv.transaction() as txn:
        user = await users.within(txn).get(1)
        for user.visits in (1, 2):
            users.within(txn).put(1, user)
        assert await new.within(txn).get(1) == NewUser("Ada", 2, blocked=True)
    assert await new.get(1) == NewUser("Ada", 2, blocked=True)


@pytest.mark.parametrize("kind", [User, UserStruct, UserModel])
async def test_plain_put_keeps_unknown_fields(kv, name, new, kind):
    user = await kv.collection(name, kind).get(1)
    user.visits = 1
    result = await kv.collection(name, kind).put(1, user, ttl=3600)
    item = await new.get_item(1)
    assert (item.value, item.revision) == (NewUser("Ada", 1, blocked=True), result.revision)
    assert item.record.lease


@pytest.mark.parametrize("read", READS.values(), ids=READS)
async def test_every_read_protects_unknown_fields(kv, old, new, read):
    await read(kv, old)
    await old.put(1, User("Ada L."))
    assert await new.get(1) == NewUser("Ada L.", blocked=True)


@each_write
async def test_every_write_keeps_the_latest_unknown_fields(kv, old, new, write):
    await old.get(1)
    await new.put(1, NewUser("Ada", blocked=True, logins=7))
    await write(kv, old, User("Ada L."))
    assert await new.get(1) == NewUser("Ada L.", blocked=True, logins=7)


@each_write
async def test_write_raises_if_a_kept_field_is_indexed(kv, name, old, new, write):
    await kv.collection(name, NewUser, indexes={"blocked": Index("blocked")}).build_indexes()
    await old.get(1)
    with pytest.raises(RecordMismatch, match=r"`\$\.blocked`.*index 'blocked'"):
        await write(kv, old, User("Ada L."))
    assert await new.get(1) == NewUser("Ada", blocked=True)


@pytest.mark.parametrize("write", OPERATIONS.values(), ids=OPERATIONS)
async def test_operations_raise_until_only_nulls_would_be_lost(kv, old, new, write):
    await old.get(1)
    with pytest.raises(RecordMismatch, match="blocked`, which the type User would lose"):
        await write(kv, old, User("Ada L."))
    assert not await kv.txn([old.absent(1)], [old.put_op(1, User("Ada L."))])
    assert await new.get(1) == NewUser("Ada", blocked=True)

    await kv.put(old.key(1), '{"name":"Ada","logins":null}')
    await write(kv, old, User("Ada L."))
    assert await old.get(1) == User("Ada L.")


async def test_indexed_null_does_not_stop_a_write(kv, name, old, new):
    await kv.collection(name, NewUser, indexes={"logins": Index("logins")}).build_indexes()
    await read_and_put(kv, old, User("Ada L."))
    assert await new.get(1) == NewUser("Ada L.", blocked=True)


async def test_deleting_first_drops_unknown_fields(kv, old, new):
    await old.get(1)
    async with kv.transaction() as txn:
        old.within(txn).put(1, User("Ada"))
        old.within(txn).delete(1)
        old.within(txn).put(1, User("Ada"))
        old.within(txn).put(1, User("Ada L."))
    assert await new.get(1) == NewUser("Ada L.")

    await new.put(1, NewUser("Ada", blocked=True))
    await new.delete(1)
    assert await kv.txn([old.absent(1)], [old.put_op(1, User("Eve"))])
    assert await new.get(1) == NewUser("Eve")


async def test_no_key_is_forgotten_and_records_can_still_be_created(kv, name, old, new):
    await old.get(1)
    stored = (await new.get_item(1)).record
    for number in range(1000, 151_000):
        assert old.decode(msgspec.structs.replace(stored, key=old.key(number))).value
    await old.put(1, User("Ada L."))
    await old.put_many({number: User(str(number)) for number in range(1000, 1098)})
    assert [user.blocked for user in await new.get_many([1, *range(1000, 1098)])] == [True] + [False] * 98


async def test_field_that_changes_during_a_merge_is_not_overwritten(kv, old, new, monkeypatch):
    list_indexes = kv.indexes

    async def change_once(timeout):
        monkeypatch.undo()
        await kv.put(new.key(1), '{"name":"Ada","logins":1}')
        return await list_indexes(timeout=timeout)

    await old.get(1)
    monkeypatch.setattr(kv, "indexes", change_once)
    await old.put(1, User("Ada L."))
    assert await new.get(1) == NewUser("Ada L.", logins=1)


def test_blocking_client_keeps_unknown_fields_and_expiry(blocking_kv, name):
    kv = blocking_kv
    old, new = kv.collection(name, User), kv.collection(name, NewUser)
    new.put_many({number: NewUser("Ada", blocked=True) for number in range(4)}, ttl=3600)
    users = [item.value for item in old.scan()]
    old.put(0, users[0])
    with pytest.raises(RecordMismatch, match="blocked"):
        old.put_many({1: users[1]})
    with pytest.raises(RecordMismatch, match="blocked"):
        kv.txn(success=[old.put_op(2, users[2])])
    with kv.transaction() as txn:
        old.within(txn).put(3, old.within(txn).get(3), keep_ttl=True)
    assert all(item.value.blocked for item in new.scan())
    assert [bool(item.record.lease) for item in new.scan()] == [False, True, True, True]


class Card(msgspec.Struct, tag=True):
    number: int = 0


class Cash(msgspec.Struct, tag=True):
    pass


class Point(msgspec.Struct, array_like=True):
    x: int = 0


@dataclass
class Order:
    buyer: User | None = None
    guests: list[User] = field(default_factory=list)
    seats: dict[str, User] = field(default_factory=dict)
    payment: Card | Cash | None = None
    point: Point | None = None


class Renamed(pydantic.BaseModel):
    email: str = pydantic.Field(validation_alias=pydantic.AliasChoices("mail", "email"))


ADA = '{"name":"Ada","visits":0,"vip":true}'


async def rewrite(kv, collection, stored, value):
    await kv.put(collection.key(1), stored)
    await collection.get(1)
    await collection.put(1, value)
    return (await kv.get(collection.key(1))).text


@pytest.mark.parametrize(
    ("stored", "value", "expected"),
    [
        (f'{{"buyer":{ADA}}}', Order(User("Ada"), [User("Bob")]), f'"buyer":{ADA}'),
        (f'{{"guests":[{ADA}]}}', Order(User("Bob"), [User("Ada")]), f'"guests":[{ADA}]'),
        ('{"payment":{"type":"Card"},"tip":1}', Order(payment=Cash()), '"tip":1'),
        ('{"point":[1,1]}', Order(point=Point(1)), '"point":[1,1]'),
        ('{"rate":0.12345678901234567890123,"big":1e999}', Order(), '"rate":0.12345678901234567890123,"big":1e999'),
        ('{"limit":null}', Order(), '"limit":null'),
        ('{"buyer":{"name":"Ada","vip":null}}', Order(), '"buyer":null'),
    ],
)
async def test_nested_and_unusual_fields_are_kept(kv, name, stored, value, expected):
    assert expected in await rewrite(kv, kv.collection(name, Order), stored, value)


@pytest.mark.parametrize(
    ("kind", "stored", "value", "path"),
    [
        (Order, f'{{"buyer":{ADA}}}', Order(), "buyer.vip"),
        (Order, f'{{"buyer":{ADA}}}', Order(User("Bob")), "buyer.vip"),
        (list[User], f"[{ADA}]", [User("Bob")], "vip"),
        (Order, f'{{"seats":{{"a":{ADA}}}}}', Order(seats={"b": User("Ada")}), "seats.a.vip"),
        (Order, f'{{"guests":[{ADA}]}}', Order(guests=[User("Bob"), User("Ada")]), r"guests\[0\].vip"),
        (Order, '{"payment":{"type":"Card","bank":1}}', Order(payment=Cash()), "payment.bank"),
        (Order, '{"point":[1,1]}', Order(point=Point(2)), r"point\[1\]"),
        (Card | Cash, '{"type":"Card","bank":1}', Cash(), "bank"),
        (Renamed, '{"mail":"a"}', Renamed(email="b"), "mail"),
    ],
)
async def test_write_raises_if_a_field_has_no_place(kv, name, kind, stored, value, path):
    collection = kv.collection(name, kind)
    with pytest.raises(RecordMismatch, match=f"{path}`, which the type .* would lose"):
        await rewrite(kv, collection, stored, value)
    assert (await kv.get(collection.key(1))).text == stored


@pytest.mark.parametrize("is_raw", [False, True])
async def test_rewriting_a_record_that_expires_needs_a_choice(kv, is_raw):
    seats = kv.collection("seats", int)
    await seats.put_many(dict.fromkeys(range(5), 0), ttl=3600)
    hold = (await seats.get_item(0)).record.lease
    async with kv.transaction() as txn:

        def put(seat, **options):
            return txn.put(seats.key(seat), "1", **options) if is_raw else seats.within(txn).put(seat, 1, **options)

        with pytest.raises(ValueError, match="needs an earlier read"):
            put(0, keep_ttl=True)
        await seats.within(txn).range(end=4)
        with pytest.raises(ValueError, match=r'\("seats", 0\) expires'):
            put(0)
        with pytest.raises(ValueError, match="no `ttl`"):
            put(0, keep_ttl=True, ttl=60)
        put(0, keep_ttl=True)
        with pytest.raises(ValueError, match="expires"):
            put(0)
        put(1, keep_ttl=False)
        put(1)
        put(2, ttl=60)
        put(2, keep_ttl=True)
        seats.within(txn).delete(3)
        put(3)
        put(4)  # it was not read
    leases = [item.record.lease async for item in seats.scan()]
    assert leases == [hold, 0, leases[2], 0, 0]
    assert leases[2] not in (0, hold)


async def test_rewrite_does_not_silently_make_a_record_permanent(kv):
    await kv.put("hold", "Ada", ttl=3600)
    with pytest.raises(ValueError, match="keep_ttl"):
        async with kv.transaction() as txn:
            txn.put("hold", (await txn.get("hold")).text.upper())
    assert (await kv.get("hold")).lease

"""A store in which requests are rejected for every reason that has facts."""

from __future__ import annotations

from kvstore.protocol.indexes import CATALOG
from kvstore.protocol.keys import key_bytes
from kvstore.protocol.model import (
    Add,
    Append,
    Delete,
    FieldKind,
    IndexField,
    IndexSpec,
    Put,
    SetIndex,
    Txn,
    append_key,
)

USERS = key_bytes(("users",))
ADA = key_bytes(("users", "ada"))
BOB = key_bytes(("users", "bob"))
EMAIL = IndexField("email", FieldKind.TEXT)
NEXT_REVISION = 5  # after `SETUP`
SETUP = (
    Put(ADA, b'{"email":"a"}'),
    Put(b"stock", b"2"),
    Put(append_key(b"log/", NEXT_REVISION, 0), b""),
    SetIndex(USERS, "email", IndexSpec((EMAIL,), True)),
)
REQUESTS = {
    "sum": Add(b"stock", -3, 0),
    "not_unique": Put(BOB, b'{"email":"a"}'),
    "not_json": Put(BOB, b"x"),
    "field_missing": Put(BOB, b"{}"),
    "field_invalid": Put(BOB, b'{"email":1}'),
    "entry_too_large": Put(BOB, b'{"email":"%b"}' % (b"x" * 3000)),
    "reserved_key": Put(CATALOG, b""),
    "written_twice": Txn(success=(Put(b"a", b""), Put(b"a", b""))),
    "written_and_deleted": Txn(success=(Put(b"a", b""), Delete(b"a"))),
    "appended_and_written": Txn(success=(Append(b"new/", b""), Put(append_key(b"new/", NEXT_REVISION, 0), b""))),
    "append_blocked": Append(b"log/", b""),
}

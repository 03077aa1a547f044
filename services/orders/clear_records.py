"""Records with personal data that older versions left in clear: they are encrypted in the background.

`RECORDS` lists all kinds of records with personal data, with the prefixes of their keys. After `python -m services
encrypt`, each process of both services goes through its own kinds (`encrypt_clear_records`). It may stop at any moment,
and several processes may do it at once: a record is only replaced if it is unchanged. A finished prefix is recorded, so
the next process does not read it again. `python -m services audit` counts the records that are left.

Other copies in clear end by themselves: answers to idempotent requests after 26 hours, counters of attempts after four,
and steps for mails after half an hour.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Collection
from typing import Any, Final

import msgspec
import structlog
from msgspec import Struct

import kvstore
from services.orders.records import ADDRESSES, NOTES, Note, ShipTo
from services.problems import Problem
from services.store.audit_log import AUDIT, AuditEntry, owner_of
from services.store.ids import now_ms
from services.store.personal_data import LOOK_S, SHOP, PersonalData, personal_data
from services.store.sealing import is_clear
from services.users.email_index import EMAILS, is_clear_email
from services.users.records import USERS, Address, EmailChange, KnownAddresses, MailedToken, Session, User

_AT_ONCE: Final = 16  # so that the store is busy with it, and still serves everybody else
_AGAIN_S: Final = 10.0

log = structlog.get_logger("services.orders")


class _Kind(Struct, frozen=True):
    """The type of a record, and a function that returns whose key encrypts it."""

    record: type[Struct]
    owner: Callable[[bytes, Any], int]


def _user_in_key(key: bytes, _: Struct) -> int:
    return int(key.split(b"/")[1])


RECORDS: Final[dict[bytes, _Kind | None]] = {
    EMAILS: None,  # the key itself has the email
    USERS: _Kind(User, _user_in_key),
    b"address/": _Kind(Address, _user_in_key),
    b"session/": _Kind(Session, _user_in_key),
    b"known-address/": _Kind(KnownAddresses, _user_in_key),
    b"mailed/": _Kind(MailedToken, _user_in_key),
    b"email-change/": _Kind(EmailChange, _user_in_key),
    ADDRESSES: _Kind(ShipTo, lambda key, record: SHOP),
    NOTES: _Kind(Note, lambda key, record: SHOP),
    AUDIT: _Kind(AuditEntry, lambda key, record: owner_of(record)),
}
# The order service encrypts these kinds, and the user service all others.
OF_ORDERS: Final = frozenset({ADDRESSES, NOTES})


def has_clear_data(prefix: bytes, record: kvstore.Record) -> bool:
    """Return whether a record under a prefix of `RECORDS` has personal data in clear. Raises `msgspec.DecodeError`."""
    kind = RECORDS[prefix]
    return is_clear_email(record.key) if kind is None else is_clear(kind.record, record.value)


async def encrypt_clear_records(store: kvstore.Client, kinds: Collection[bytes] = tuple(RECORDS)) -> None:
    """Encrypt all records of these kinds that are in clear, as soon as somebody has begun to encrypt. Goes on until the
    task is cancelled, because a restored backup may have such records again. While there are none, each round reads one
    record."""
    personal = personal_data(store)
    while True:
        try:
            await _encrypt(store, personal, kinds)
        except (kvstore.KvError, Problem) as error:  # a problem after a restore, while the keys of customers are locked
            log.warning("cannot encrypt older records now", error=str(error))
        await asyncio.sleep(_AGAIN_S)


async def _encrypt(store: kvstore.Client, personal: PersonalData, kinds: Collection[bytes]) -> None:
    """Encrypt the records that are in clear now. The record of the shop's keys tells where there may be any."""
    keys = await personal.look()
    if keys is None:
        return
    prefixes = [prefix for prefix in kinds if keys.may_be_clear(prefix)]
    # Until then, another process may not know that it has to encrypt.
    if prefixes and now_ms() < keys.created_ms + 2 * LOOK_S * 1000:
        return
    for prefix in prefixes:
        done: list[bool] = []
        async for batch in _clear_records(store, prefix):
            done += await asyncio.gather(*(_encrypt_one(store, personal, prefix, record) for record in batch))
        log.info("older records were encrypted", prefix=prefix.decode(), encrypted=sum(done), seen=len(done))
        if all(done):  # otherwise, somebody changed a record at the same moment, and the next round encrypts it
            await personal.all_encrypted(prefix)


async def _clear_records(store: kvstore.Client, prefix: bytes) -> AsyncIterator[list[kvstore.Record]]:
    batch: list[kvstore.Record] = []
    async for record in store.scan(prefix=prefix):
        try:
            if has_clear_data(prefix, record):
                batch.append(record)
        except msgspec.DecodeError as error:  # the auditor reports it as well
            log.error("a record cannot be read, and is not encrypted", key=record.key.decode(), error=str(error))
        if len(batch) == _AT_ONCE:
            yield batch
            batch = []
    if batch:
        yield batch


async def _encrypt_one(store: kvstore.Client, personal: PersonalData, prefix: bytes, record: kvstore.Record) -> bool:
    """Encrypt one record. Return False if somebody has changed it meanwhile."""
    kind, unchanged = RECORDS[prefix], kvstore.unchanged(record.key, record.mod_revision)
    if kind is None:
        pseudonym = await personal.pseudonym(record.key.removeprefix(prefix).decode())
        assert pseudonym is not None
        key = prefix + pseudonym.encode()
        result = await store.txn(
            [unchanged, kvstore.absent(key)], [kvstore.Delete(record.key), kvstore.Put(key, record.value)]
        )
        return result.succeeded
    decoded = await personal.decode(kind.record, record.value)
    value = await personal.encode(decoded, kind.owner(record.key, decoded))
    try:
        return (await store.txn([unchanged], [kvstore.Put(record.key, value, lease=record.lease)])).succeeded
    except kvstore.Refused as refused:
        if refused.code != "lease_not_found":  # the lease has just deleted the record
            raise
        return False

"""Changes access keys and revokes certificates, and checks the permissions in restored stores.

Permissions are modelled as a set of **grants**, such as `("key-7", "read", b"a/")`. Names, prefixes and secrets are
never reused, so a revoked grant can only return through a disk rollback.
"""

from __future__ import annotations

import asyncio
import itertools
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import NamedTuple

import kvstore
from bench.rig.patience import PATIENCE_S
from kvstore import Client, Refused
from kvstore.protocol.model import ANYBODY, AccessKey
from tests.campaigns.chaos.features.base import Feature, FeatureContext
from tests.campaigns.chaos.features.observer import latest_revision
from tests.campaigns.runner import Violation, checking

SECRET = "the-secret-of-each-lasting-key-of-a-campaign"
_CERTIFICATES = [f"laptop-{number}" for number in range(200)]  # more than a 20-minute campaign revokes
_LEASED_PREFIX = b"held/"
_DAY_S = 24 * 3600  # longer than a campaign

Grants = frozenset[tuple[str, str, bytes]]


class Change(NamedTuple):
    """A change to the key or certificate `name`, with the resulting `grants` and those it `revoked`.

    Times are Unix timestamps. `revision` was read after the change.
    """

    name: str
    generation: int
    revision: int
    started_at: float
    ended_at: float
    grants: Grants
    revoked: Grants


class RestoreTimes(NamedTuple):
    """Unix timestamps that bound which permission changes a restore can reflect.

    - `past_restore_point_at`: the cluster had moved past the restore point.
    - `polled_at`: the follower had polled after the restore point.
    - `saved_at`: every earlier change was in the backup when the restore started.
    """

    past_restore_point_at: float
    polled_at: float
    saved_at: float


async def read_grants(kv: Client) -> Grants:
    revoked = await kv.certificates_revoked()
    grants = {(name, "certificate", b"") for name in _CERTIFICATES if name not in revoked}
    for key in await kv.access_list():
        grants.add((key.name, "admin" if key.admin else "key", b""))
        grants.update((key.name, access, prefix) for access in ("read", "write") for prefix in getattr(key, access))
        grants.update((key.name, "secret", secret.sha256) for secret in key.secrets)
    return frozenset(grants)


def check_grants(restored: Grants, changes: list[Change], generation: int, revision: int, times: RestoreTimes) -> None:
    changes = [change for change in changes if change.generation >= generation]
    revoked = frozenset().union(*(change.revoked for change in changes if change.ended_at < times.saved_at))
    if revived_grants := restored & revoked:
        raise Violation("a restore contains no permission that was revoked later", str(sorted(revived_grants)))
    granted = frozenset().union(
        *(
            change.grants
            for change in changes
            if change.generation == generation and change.started_at < times.past_restore_point_at
        )
    )
    if future_grants := [grant for grant in restored - granted if grant[1] != "secret"]:
        raise Violation("a restore contains no permission that was granted later", str(sorted(future_grants)))
    last_change_index = max(
        (i for i, change in enumerate(changes) if change.generation == generation and change.revision < revision),
        default=0,
    )
    # If a key changed between the restore point and the next poll, the follower may have missed its earlier state.
    uncertain_names = {change.name for change in changes[last_change_index:] if change.started_at < times.polled_at}
    never_revoked = frozenset.intersection(*(change.grants for change in changes[last_change_index:]))
    if missing_grants := [grant for grant in never_revoked - restored if grant[0] not in uncertain_names]:
        raise Violation("a restore contains every permission that was never revoked", str(sorted(missing_grants)))


class Rights(Feature):
    events = ("add a key", "narrow a key", "widen a key", "change a secret", "remove a key", "revoke a certificate",
              "grant a lease")  # fmt: skip
    pause_s = 1.0

    def __init__(self, context: FeatureContext) -> None:
        super().__init__(context)
        self.changes: list[Change] = []
        self.lock = asyncio.Lock()
        self._id_counter = itertools.count(1)
        self._generation = -1

    async def start(self) -> None:
        self._generation += 1
        if not self._generation:
            await self.kv.access_add(ANYBODY, admin=True)
            await self.kv.access_add("backup", read=[b""], secret=SECRET)
            for name in ("holder", "stranger"):
                await self.kv.access_add(name, read=[_LEASED_PREFIX], write=[_LEASED_PREFIX], secret=SECRET)
            await self.grant_lease()
        for _ in range(3):
            await self.add_key()

    async def _change(self, call: Callable[..., Awaitable[object]], name: str, *args: object, **kwargs: object) -> None:
        async with self.lock:
            before = await read_grants(self.kv)
            started_at = time.time()
            await call(name, *args, **kwargs)
            grants = await read_grants(self.kv)
            revision = await latest_revision(self.kv)
            self.changes.append(
                Change(name, self._generation, revision, started_at, time.time(), grants, before - grants)
            )

    async def _random_key(self) -> AccessKey:
        while not (keys := [key for key in await self.kv.access_list() if key.name.startswith("key-")]):
            await self.add_key()
        return self.rng.choice(keys)

    async def add_key(self) -> None:
        prefixes = [b"%d/" % next(self._id_counter) for _ in range(4)]
        await self._change(self.kv.access_add, f"key-{next(self._id_counter)}", read=prefixes, write=prefixes)

    async def narrow_key(self) -> bool:
        key = await self._random_key()
        await self._change(self.kv.access_change, key.name, read=key.read[1:], write=key.write[2:])
        return bool(key.read)

    async def widen_key(self) -> None:
        key = await self._random_key()
        await self._change(self.kv.access_change, key.name, read=[*key.read, b"%d/" % next(self._id_counter)])

    async def change_secret(self) -> None:
        key = await self._random_key()
        if len(key.secrets) == 1:  # a disk rollback can leave a key halfway through a rotation
            await self._change(self.kv.access_rotate, key.name, overlap_s=_DAY_S)
        await self._change(self.kv.access_end_secret, key.name, key.secrets[0].number)

    async def remove_key(self) -> None:
        await self._change(self.kv.access_remove, (await self._random_key()).name)

    async def revoke_certificate(self) -> None:
        await self._change(self.kv.certificates_revoke, self.rng.choice(_CERTIFICATES), int(time.time()))

    async def grant_lease(self) -> None:
        async with _connect("holder", self.context.endpoints()) as holder:
            lease = (await holder.grant_lease(_DAY_S)).lease
            await holder.put(_LEASED_PREFIX + b"%d" % (next(self._id_counter) % 3), b"", lease=lease)


async def check_leases(address: str) -> int:
    """Check that each restored lease still belongs to its owner, and return the number of leases."""
    async with _connect("holder", address) as holder, _connect("stranger", address) as other:
        records = (await holder.range(prefix=_LEASED_PREFIX)).records
        for record in records:
            with suppress(Refused):
                await other.keep_lease(record.lease)
                raise Violation("a restored lease belongs to its key", f"another key renewed the lease of {record}")
            with checking("a restored lease belongs to its key"):
                await holder.keep_lease(record.lease)
                await holder.revoke_lease(record.lease)
                assert await holder.get(record.key) is None, f"{record} still exists after its lease was revoked"
    return len(records)


def _connect(name: str, endpoints: str) -> Client:
    return kvstore.connect(f"kvstore://{name}:{SECRET}@{endpoints}", timeout_s=PATIENCE_S)

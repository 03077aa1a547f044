"""Scripted scenarios for one account, run against the user service without HTTP and on a fake clock.

After each action, the transcript records changes to the account's data export, the audit log and the mailbox.
"""

from __future__ import annotations

import re
from collections.abc import Awaitable
from typing import Any

import msgspec
from argon2 import PasswordHasher

import kvstore
from services.shared.problems import Problem
from services.shared.store.audit_log import (
    AuditLog,
    EntryOrigin,
    Origin,
    decode_entry,
    entries_prefix,
    origins_prefix,
)
from services.shared.store.owners import Service
from services.shared.store.personal_data import personal_data
from services.shared.work import jobs
from services.users.authentication.passwords import Passwords
from services.users.authentication.sessions import SessionGrant
from services.users.email_jobs import EmailJobs
from services.users.erasure.erasure import FORGET_KIND
from services.users.service import Settings, UserService
from services.users.throttle import Throttle
from tests.support.shop.job_runs import create_job_run
from tests.support.shop.shop import PASSWORD, Outbox
from tests.support.shop.stories.transcript import Transcript, changed_fields

ADA = "ada@example.com"
HOME, CAFE = Origin("192.0.2.1", "laptop", "request-1"), Origin("192.0.2.2", "phone", "request-2")
_NEW_YEAR_MS = 1_893_456_000_000  # 2030


class _NoAuditLog(AuditLog):
    async def append(self, *arguments: Any, **options: Any) -> None:
        """Write nothing."""


class AccountStory(Transcript):
    def __init__(self, store: kvstore.Client) -> None:
        super().__init__()
        self.now_ms = _NEW_YEAR_MS
        self.ada = 0
        self.outbox, self.passwords = Outbox(), Passwords()
        self.passwords._hasher = PasswordHasher(time_cost=1, memory_cost=8, parallelism=1)
        self.names: dict[str, str] = {}  # stable aliases for random ids
        settings = Settings(requires_second_factor=False, clock_ms=lambda: self.now_ms)
        self.users, observer = (UserService(store, self.passwords, settings) for _ in range(2))
        observer.erasure._audit = _NoAuditLog(store, Service.USERS)
        self._export = observer.erasure.export
        self._email_jobs = EmailJobs(
            store, self.outbox, settings.templates, Throttle(store, settings.clock_ms), settings.clock_ms
        )
        self._store = store
        self._seen: dict[str, Any] = {}
        self._revision = 0

    async def begin(self) -> None:
        await self.passwords.start()
        self.ada = (await self.users.accounts.register(ADA, PASSWORD, "Ada", 36, HOME)).id
        self.names[str(self.ada)] = "ada"
        self.action("Ada registers")
        await self._record_changes()

    async def sign_in(self, title: str, origin: Origin, password: str = PASSWORD, email: str = ADA) -> Any:
        return await self.do(title, self.users.accounts.sign_in(email, password, origin, lambda *_: None))

    async def do(self, title: str, action: Awaitable[Any], after_ms: int = 1000) -> Any:
        """Advance the clock, then run `action` and its jobs. Return its result, or None if it was rejected."""
        self.now_ms += after_ms
        self.action(title)
        result = None
        try:
            result = await action
        except Problem as problem:
            self.rejection(problem)
        if isinstance(result, SessionGrant):
            self.names.setdefault(result.session_id, f"session-{len(self.names)}")
            assert re.fullmatch(rf"{result.user_id}\.[\w-]{{22}}\.[\w-]{{43}}", result.refresh_token)
            self.effect("granted:", result.role, result.session_id, f"for {result.expires_ms - self.now_ms} ms")
        await self._run_jobs()
        await self._record_changes()
        return result

    def effect(self, *words: object) -> None:
        super().effect(*map(self._normalise, words))

    def _normalise(self, value: object) -> str:
        return re.sub(r"\w+", lambda word: self.names.get(word[0], word[0]), str(value)).replace("2030-01-01T", "")

    async def _run_jobs(self) -> None:
        sent_count = len(self.outbox.mails)
        for record in (await self._store.range(prefix=jobs.queue_of(Service.USERS).jobs_prefix)).records:
            run = create_job_run(self._store, Service.USERS, record)
            await (self.users.erasure.forget_activity if run.job.kind == FORGET_KIND else self._email_jobs.handle)(run)
        for message in self.outbox.mails[sent_count:]:
            self.effect("mail:", message.kind, "to", message.to)

    async def _ttl(self, lease: int) -> str:
        """Return the TTL in whole days or minutes, because the store rounds an expiry up."""
        minutes = (await self._store.lease_status(lease)).ttl_ms // 60_000
        return f"{minutes // 1440} days" if minutes >= 1440 else f"{minutes} min"

    async def _record_changes(self) -> None:
        snapshot = await self._store.range(b"", b"", reverse=True)
        changed_records = [record for record in snapshot.records if record.mod_revision > self._revision]
        self._revision = snapshot.revision
        for record in changed_records:
            if record.key.startswith(entries_prefix(Service.USERS)):
                origin = await self._store.get(
                    record.key.replace(entries_prefix(Service.USERS), origins_prefix(Service.USERS))
                )
                entry = msgspec.structs.asdict(decode_entry(record.value)) | {"id": "", "at_ms": 0, "origin_hash": ""}
                if origin is not None:
                    personal_codec = personal_data(self._store, Service.USERS)
                    entry |= msgspec.structs.asdict(await personal_codec.decode(EntryOrigin, origin.value))
                self.effect("audit log:", changed_fields({}, entry))
        leases = {(record.key.split(b"/")[1].decode(), record.lease) for record in changed_records if record.lease}
        lifetimes = {f"{kind} {await self._ttl(lease)}" for kind, lease in leases}
        if lifetimes:
            self.effect("kept:", ", ".join(sorted(lifetimes)))
        try:
            export = msgspec.to_builtins(await self._export(self.ada, HOME))
        except Problem as problem:
            self.effect("export:", problem.code)
            return
        del export["exported_at"], export["activity"]
        export |= export.pop("account")
        for name in ("sessions", "mailed", "attempts"):
            export[name] = sorted(self._normalise(" ".join(map(str, item.values()))) for item in export[name])
        for name, value in export.items():
            if changed := changed_fields(self._seen, {name: value}):
                self.effect("export:", changed)
        self._seen = export

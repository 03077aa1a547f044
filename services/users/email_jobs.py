"""Emails as durable jobs: a transaction writes the job, and a worker sends the email.

A job only names the kind of email and the user. The worker generates the token, and stores its hash (`mailed/…`) before
it sends the email. So no record contains a token. If a worker dies or the mailer fails, the email is sent again with a
new token. The first token stays valid, because the first email may have arrived. A token's lifetime starts when it is
generated, so a delayed email still has a working link.

A job never names an address. The email goes to the account's email. There are two exceptions, and the account's own
records have their addresses: the new email that is to be confirmed, and the former one, which gets a notice.

If all access to the account was revoked after the request (`Sessions.revoke_all`), no token is emailed.

Asking for an email does not tell whether an account exists. For an unknown email, the service writes a job for user 0,
and the worker does nothing.

Anybody can register with another person's email. So a stranger can make the shop send unwanted emails. Two rules keep
that harmless:
- An email has nothing that a user has written: see `EmailMessage`.
- Each mailbox has a rate limit. Requests for further tokens are refused (`EMAIL_ACCOUNT`). Further notices are dropped
  (`EMAIL_NOTICE`), because the change that they report has happened already. Notices about the second factor are never
  dropped: no stranger can cause them, and a thief must not be able to hide them behind others. Password resets are
  counted for each exact address. An attacker could register `ada+1@…`, `ada+2@…` and so on, so the worker applies one
  shared limit to all such unverified addresses. That includes the dotted spellings of a Gmail address.

An attacker can still write to many mailboxes. A limit for the whole shop would let them block all password resets, so
the owner gets an alert instead (`SURGE_EMAILS`).
"""

from __future__ import annotations

import secrets
from collections.abc import Callable
from functools import partial
from typing import Final

import structlog

import kvstore
from kvstore.unstable import Job, JobRun
from services.contracts import events
from services.contracts.email_addresses import email_or_none, mailbox_key, normalise_email
from services.contracts.shop import ShopCache, fetch_shop
from services.shared.emails.mailers import EmailMessage, Mailer, NotSent, job_failure
from services.shared.emails.writing import Templates
from services.shared.problems import Problem
from services.shared.store.owners import Service
from services.shared.store.personal_data import personal_data
from services.shared.store.records import write
from services.shared.work import jobs
from services.users.records import (
    EVENTS,
    EmailChange,
    EmailedToken,
    User,
    email_change_key,
    emailed_key,
    former_email_key,
    secret_hash,
    secured_key,
    user_key,
)
from services.users.throttle import EMAIL_ACCOUNT, EMAIL_NOTICE, AttemptCounter, Rule, Throttle, mailbox_name

KIND: Final = "users.mail"

# Purposes of an email.
RESET: Final = "password-reset"
CONFIRM_EMAIL: Final = "email-change"
VERIFY_EMAIL: Final = "email-verification"
NOTICE_PASSWORD: Final = "password-changed"  # noqa: S105  # a kind of email, not a secret
NOTICE_EMAIL: Final = "email-changed"
NOTICE_FACTOR: Final = "second-factor-changed"
NOTICE_CODES: Final = "wrong-codes"

# The purposes with a token, and the page to which each one links.
_PAGES: Final = {RESET: "/recovery", CONFIRM_EMAIL: "/account/email", VERIFY_EMAIL: "/account/email"}
# The values of each template, to try it.
EXAMPLES: Final[dict[str, dict[str, str]]] = {
    **{purpose: {"link": "https://shop.example/"} for purpose in _PAGES},
    **{purpose: {} for purpose in (NOTICE_PASSWORD, NOTICE_EMAIL, NOTICE_FACTOR, NOTICE_CODES)},
}

TOKEN_TTL_S: Final = 1800  # long enough to find the email, and no longer
# An address that is not the account's email is kept this long for its email. While the mail server is down, the job is
# dead-lettered, and staff may need a long weekend to retry it.
OTHER_EMAIL_KEPT_S: Final = 7 * 24 * 3600
TOKEN_CHARS_MAX: Final = 100  # ours have 60 at most
# Emails in an hour that a stranger could have caused. One IP address can cause some 45 (`EMAIL_FROM_ADDRESS`).
SURGE_EMAILS: Final = 50
_HOUR_S: Final = 3600

log = structlog.get_logger("services.users")


def email_job(purpose: str, user_id: int, secured: int = 0, email_id: str = "") -> kvstore.Put:
    """Return the write of a job that sends an email. If the email has a token, give the present revision of
    `secured/{user}`."""
    subject = f"{purpose}/{user_id}/{email_id or secrets.token_hex(8)}"
    return jobs.put(Service.USERS, KIND, subject, purpose=purpose, user=user_id, secured=secured)


def ask_for_email(txn: kvstore.Transaction, purpose: str, user_id: int, secured: int = 0) -> None:
    """Write within `txn` a job that sends an email: see `email_job`."""
    write(txn, [email_job(purpose, user_id, secured)])


def notice_to_former_email(user_id: int, former: bytes) -> list[kvstore.Put]:
    """Return the writes that tell an account's former email of the change. `former` is an encoded `EmailChange` with
    that email. Each notice has its own record. Otherwise a thief could prevent it with a second change."""
    email_id = secrets.token_hex(8)
    kept = kvstore.Put(former_email_key(user_id, email_id), former, lease=kvstore.lease_for(OTHER_EMAIL_KEPT_S))
    return [kept, email_job(NOTICE_EMAIL, user_id, email_id=email_id)]


def _former_key(job: Job) -> bytes:
    return former_email_key(int(job.arguments["user"]), job.subject.rpartition("/")[2])


def split_token(token: str) -> tuple[str, str]:
    """Split an emailed token into the user's id and the hash of its secret. Both are empty if it is not a token."""
    user, _, secret = token.strip().partition(".")
    return (user, secret_hash(secret)) if secret else ("", "")


class EmailJobs:
    """The handler of the email jobs. Make one per process."""

    def __init__(
        self,
        store: kvstore.Client,
        mailer: Mailer,
        templates: Templates,
        throttle: Throttle,
        clock_ms: Callable[[], int],
        orders_url: str = "",
    ) -> None:
        """The order service at `orders_url` knows the shop's name and logo. Emails also leave while it is
        unavailable."""
        self._known = ShopCache(partial(fetch_shop, orders_url))
        self._store = store
        self._mailer = mailer
        self._templates = templates
        self._throttle = throttle
        self._clock_ms = clock_ms

    async def handle(self, run: JobRun) -> None:
        job = run.job
        purpose, user_id = str(job.arguments["purpose"]), int(job.arguments["user"])
        try:
            message = await self._message(job)
            # Only the first attempt counts. Otherwise a mail server that is down would use up what a mailbox may get.
            if message is not None and (job.attempt > 0 or await self._may_send(message)):
                await self._mailer.send(message)
        except (NotSent, OSError) as error:
            log.error("email failed", kind=purpose, user=user_id, attempt=job.attempt, why=str(error))
            raise job_failure(error) from None
        await run.finish(success=[kvstore.Delete(_former_key(job))] if purpose == NOTICE_EMAIL else [])

    async def _may_send(self, message: EmailMessage) -> bool:
        """Count a notice, and return whether the mailbox may still get it."""
        if message.kind in (*_PAGES, NOTICE_FACTOR, NOTICE_CODES):
            return True
        return await self._has_room(EMAIL_NOTICE, message.to, message.kind, message.id)

    async def _has_room(self, rule: Rule, to: str, kind: str, email_id: str) -> bool:
        """Count an email by `rule`, and return whether the mailbox of `to` may still get it."""
        try:
            counter = AttemptCounter(rule, await mailbox_name(self._store, to))
            await self._throttle.count_attempt("mail_throttled", [counter])
        except Problem:
            log.warning("an email was dropped by the rate limit of its mailbox", kind=kind, email_id=email_id)
            return False
        return True

    async def _message(self, job: Job) -> EmailMessage | None:
        """Return the email, or None if there is nothing to send. Raises `NotSent`."""
        personal, purpose, user_id = (
            personal_data(self._store, Service.USERS),
            job.arguments["purpose"],
            int(job.arguments["user"]),
        )
        record = await self._store.get(user_key(user_id))
        user = await personal.decode(User, record.value) if record is not None else None
        if user is None or not user.email or (user.is_blocked and purpose == RESET):
            return None
        token, to = "", user.email
        if purpose in (CONFIRM_EMAIL, NOTICE_EMAIL):
            other = await self._store.get(email_change_key(user_id) if purpose == CONFIRM_EMAIL else _former_key(job))
            if other is None:
                return None
            to = (await personal.decode(EmailChange, other.value)).email
        address = email_or_none(to)
        if address is None:
            # The last defence: a mailer would send "x<victim@example.com>" to another mailbox.
            log.error("the account's email is not valid, so no email is sent", kind=purpose, user=user_id)
            return None
        is_alias = mailbox_key(address) != normalise_email(address)
        is_limited = purpose == RESET and is_alias and not user.is_email_verified and job.attempt == 0
        if is_limited and not await self._has_room(EMAIL_ACCOUNT, address, RESET, job.subject):
            return None
        values = (await self._known.recent()).email_context(self._templates.shop_url)
        if purpose in _PAGES:
            token = await self._new_token(purpose, user, to, job.arguments["secured"])
            if not token:
                return None
            values["link"] = f"{self._templates.shop_url}{_PAGES[purpose]}?token={token}"
        if job.attempt == 0 and (token or not user.is_email_verified):
            await self._count_for_surge()
        return self._templates.write(job.subject, purpose, address, user.language, values, token)

    async def _count_for_surge(self) -> None:
        """Count an email in the version of the hour's key, and publish `email.surge` if it is number `SURGE_EMAILS`."""
        key = b"users/emails-sent/%d" % (self._clock_ms() // 1000 // _HOUR_S)
        count = kvstore.Put(key, b"", lease=kvstore.lease_for(_HOUR_S))
        is_surge = kvstore.Compare(key, kvstore.Target.VERSION, kvstore.Relation.EQUAL, SURGE_EMAILS - 1)
        surge = EVENTS.append((events.EMAIL_SURGE, events.ALL_ACCOUNTS, {"count": SURGE_EMAILS}))
        await self._store.txn([is_surge], [count, surge], [count])

    async def _new_token(self, purpose: str, user: User, to: str, secured: int) -> str:
        """Generate a new token, and store its hash. Returns an empty text if the account was erased, or all access
        revoked, meanwhile."""
        secret, now = secrets.token_urlsafe(32), self._clock_ms()
        emailed = EmailedToken(purpose, to, now, now + TOKEN_TTL_S * 1000, secured)
        key = emailed_key(user.id, secret_hash(secret))
        value = await personal_data(self._store, Service.USERS).encode(emailed, user.id)
        result = await self._store.txn(
            compare=[
                kvstore.Compare(user_key(user.id), kvstore.Target.VERSION, kvstore.Relation.GREATER, 0),
                kvstore.unchanged(secured_key(user.id), secured),
            ],
            success=[kvstore.Put(key, value, lease=kvstore.lease_for(TOKEN_TTL_S))],
        )
        return f"{user.id}.{secret}" if result.succeeded else ""

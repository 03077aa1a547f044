"""Account emails, queued as durable jobs within a transaction and sent by a worker.

A job contains neither a token nor an address. The worker generates the token and stores its hash (`mailed/…`) before
sending, so tokens are never stored, and a delayed email still has a fresh link. If the worker dies or the mailer fails,
the email is resent with a new token. The first token stays valid, in case the first email arrived. No token is sent if
`Sessions.revoke_all` has run since the request.

Emails go to the account's address, except that an email change sends a confirmation to the new address and a notice to
the old one. Both addresses are read from the account's own records.

To hide whether an account exists, a request for an unknown email queues a job for user 0, which the worker ignores.

Because anyone can register with someone else's address, an attacker can make the shop send unwanted email. These rules
limit the harm:
- Emails contain no user-supplied text (see `EmailMessage`).
- Each mailbox is rate-limited. Excess token requests are rejected (`EMAILS_PER_ACCOUNT`). Excess notices are dropped
  instead (`NOTICES_PER_MAILBOX`), because the change has already happened.
- Second factor notices are never dropped. Outsiders cannot trigger them, and an intruder must not be able to suppress
  them by exhausting the limit.
- Password resets are limited per exact address. Since an attacker could register `ada+1@…`, `ada+2@…` and so on, the
  worker also applies a shared limit to unverified aliases, including dotted Gmail variants.

An attacker can still target many mailboxes. A shop-wide limit would let them block all password resets, so the shop's
owner is alerted instead (`SURGE_THRESHOLD`).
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
from services.shared.emails.incidents import send_tracked
from services.shared.emails.mailers import EmailMessage, Mailer, NotSent, UnknownRecipient, job_failure
from services.shared.emails.rendering import Templates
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
    emailed_token_key,
    former_email_key,
    revocation_key,
    secret_hash,
    user_key,
)
from services.users.throttle import (
    EMAILS_PER_ACCOUNT,
    NOTICES_PER_MAILBOX,
    AttemptCounter,
    Rule,
    Throttle,
    mailbox_subject,
)

# Email purposes.
RESET: Final = "password-reset"
CONFIRM_EMAIL: Final = "email-change"
VERIFY_EMAIL: Final = "email-verification"
NOTICE_PASSWORD: Final = "password-changed"  # noqa: S105  # a kind of email, not a secret
NOTICE_EMAIL: Final = "email-changed"
NOTICE_FACTOR: Final = "second-factor-changed"
NOTICE_CODES: Final = "wrong-codes"

# The purposes that carry a token, and the page that each links to.
_LINK_PATHS: Final = {RESET: "/recovery", CONFIRM_EMAIL: "/account/email", VERIFY_EMAIL: "/account/email"}
# Sample values for test-rendering each template.
EXAMPLES: Final[dict[str, dict[str, str]]] = {
    **{purpose: {"link": "https://shop.example/"} for purpose in _LINK_PATHS},
    **{purpose: {} for purpose in (NOTICE_PASSWORD, NOTICE_EMAIL, NOTICE_FACTOR, NOTICE_CODES)},
}

TOKEN_TTL_S: Final = 1800  # just long enough to find the email
# How long to keep a pending or former address. If the mail server is down, the job is dead-lettered, and staff might
# not retry it until after a long weekend.
EMAIL_CHANGE_TTL_S: Final = 7 * 24 * 3600
TOKEN_CHARS_MAX: Final = 100  # real tokens have at most 60
# Hourly alert threshold for emails that an attacker could trigger. One IP address can trigger about 45
# (`EMAILS_PER_IP`).
SURGE_THRESHOLD: Final = 50
_HOUR_S: Final = 3600

log = structlog.get_logger("services.users")


def email_job(
    purpose: str, user_id: int, language: str = "", revocation_revision: int = 0, email_id: str = ""
) -> kvstore.Put:
    """Return the write that queues an email, by default in the account's language.

    For token emails, pass the current revision of `secured/{user}`.
    """
    subject = f"{purpose}/{user_id}/{email_id or secrets.token_hex(8)}"
    return jobs.put(
        Service.USERS,
        jobs.ACCOUNT_EMAIL_JOB,
        subject,
        purpose=purpose,
        user=user_id,
        secured=revocation_revision,
        language=language,
    )


def queue_email(
    txn: kvstore.Transaction, purpose: str, user_id: int, language: str = "", revocation_revision: int = 0
) -> None:
    write(txn, [email_job(purpose, user_id, language, revocation_revision)])


def notice_to_former_email(user_id: int, former_email: bytes, language: str) -> list[kvstore.Put]:
    """Return the writes that notify an account's former address of an email change.

    `former_email` is an encoded `EmailChange` with that address. Each notice has its own record, so that an attacker
    cannot suppress it by changing the email again.
    """
    email_id = secrets.token_hex(8)
    address_put = kvstore.Put(
        former_email_key(user_id, email_id), former_email, lease=kvstore.lease_for(EMAIL_CHANGE_TTL_S)
    )
    return [address_put, email_job(NOTICE_EMAIL, user_id, language, email_id=email_id)]


def _former_email_key_for_job(job: Job) -> bytes:
    return former_email_key(int(job.arguments["user"]), job.subject.rpartition("/")[2])


def split_token(token: str) -> tuple[str, str]:
    """Split an emailed token into the user id and the hash of its secret. Both are empty if it is malformed."""
    user, _, secret = token.strip().partition(".")
    return (user, secret_hash(secret)) if secret else ("", "")


class EmailJobs:
    def __init__(
        self,
        store: kvstore.Client,
        mailer: Mailer,
        templates: Templates,
        throttle: Throttle,
        clock_ms: Callable[[], int],
        orders_url: str = "",
    ) -> None:
        """The shop's name and logo are fetched from `orders_url`. Emails are still sent if that is unavailable."""
        self._shop = ShopCache(partial(fetch_shop, orders_url))
        self._store = store
        self._mailer = mailer
        self._templates = templates
        self._throttle = throttle
        self._clock_ms = clock_ms

    async def handle(self, run: JobRun) -> None:
        job = run.job
        purpose = str(job.arguments["purpose"])
        user_id = int(job.arguments["user"])
        try:
            message = await self._message(job)
            # Rate-limit only the first attempt, so that a mail server outage does not exhaust the mailbox's quota.
            if message is not None and (job.attempt > 0 or await self._may_send(message)):
                await send_tracked(self._store, self._mailer, message)
        except UnknownRecipient:  # only the customer can correct an account's address, so staff are not alerted
            log.warning("email dropped because the mailbox does not exist", kind=purpose, user=user_id)
        except (NotSent, OSError) as error:
            log.error("email failed", kind=purpose, user=user_id, attempt=job.attempt, why=str(error))
            raise job_failure(error) from None
        await run.finish(success=[kvstore.Delete(_former_email_key_for_job(job))] if purpose == NOTICE_EMAIL else [])

    async def _may_send(self, message: EmailMessage) -> bool:
        """Return whether a message may be sent, counting it if it is a rate-limited notice."""
        if message.kind in (*_LINK_PATHS, NOTICE_FACTOR, NOTICE_CODES):
            return True
        return await self._consume_quota(NOTICES_PER_MAILBOX, message.to, message.kind, message.id)

    async def _consume_quota(self, rule: Rule, recipient: str, kind: str, email_id: str) -> bool:
        """Count an email under `rule`, and return whether the recipient's mailbox is within the limit."""
        try:
            counter = AttemptCounter(rule, await mailbox_subject(self._store, recipient))
            await self._throttle.count_attempt("mail_throttled", [counter])
        except Problem:
            log.warning("email dropped by the mailbox rate limit", kind=kind, email_id=email_id)
            return False
        return True

    async def _message(self, job: Job) -> EmailMessage | None:
        """Build the email, or return None if there is nothing to send. Raises `NotSent`."""
        codec = personal_data(self._store, Service.USERS)
        purpose = job.arguments["purpose"]
        user_id = int(job.arguments["user"])
        record = await self._store.get(user_key(user_id))
        user = await codec.decode(User, record.value) if record is not None else None
        if user is None or not user.email or (user.is_blocked and purpose == RESET):
            return None
        token = ""
        recipient = user.email
        if purpose in (CONFIRM_EMAIL, NOTICE_EMAIL):
            change = await self._store.get(
                email_change_key(user_id) if purpose == CONFIRM_EMAIL else _former_email_key_for_job(job)
            )
            if change is None:
                return None
            recipient = (await codec.decode(EmailChange, change.value)).email
        address = email_or_none(recipient)
        if address is None:
            # Defence in depth: a mailer would deliver "x<victim@example.com>" to a different mailbox.
            log.error("email not sent because the address is invalid", kind=purpose, user=user_id)
            return None
        is_alias = mailbox_key(address) != normalise_email(address)
        is_limited = purpose == RESET and is_alias and not user.is_email_verified and job.attempt == 0
        if is_limited and not await self._consume_quota(EMAILS_PER_ACCOUNT, address, RESET, job.subject):
            return None
        values = (await self._shop.get()).email_context(self._templates.shop_url)
        if purpose in _LINK_PATHS:
            token = await self._new_token(purpose, user, recipient, job.arguments["secured"])
            if not token:
                return None
            values["link"] = f"{self._templates.shop_url}{_LINK_PATHS[purpose]}?token={token}"
        if job.attempt == 0 and (token or not user.is_email_verified):
            await self._count_for_surge()
        language = job.arguments.get("language") or user.language
        return self._templates.write(job.subject, purpose, address, language, values, token)

    async def _count_for_surge(self) -> None:
        """Count an email, using an hourly key's version as the counter, and emit `email.surge` at `SURGE_THRESHOLD`."""
        key = b"users/emails-sent/%d" % (self._clock_ms() // 1000 // _HOUR_S)
        increment = kvstore.Put(key, b"", lease=kvstore.lease_for(_HOUR_S))
        is_surge = kvstore.Compare(key, kvstore.Target.VERSION, kvstore.Relation.EQUAL, SURGE_THRESHOLD - 1)
        surge = EVENTS.append((events.EMAIL_SURGE, events.ALL_ACCOUNTS, {"count": SURGE_THRESHOLD}))
        await self._store.txn([is_surge], [increment, surge], [increment])

    async def _new_token(self, purpose: str, user: User, recipient: str, revocation_revision: int) -> str:
        """Generate a token and store its hash. Return "" if the account has since been erased or its access revoked."""
        secret = secrets.token_urlsafe(32)
        now = self._clock_ms()
        stored_token = EmailedToken(purpose, recipient, now, now + TOKEN_TTL_S * 1000, revocation_revision)
        key = emailed_token_key(user.id, secret_hash(secret))
        value = await personal_data(self._store, Service.USERS).encode(stored_token, user.id)
        result = await self._store.txn(
            compare=[
                kvstore.Compare(user_key(user.id), kvstore.Target.VERSION, kvstore.Relation.GREATER, 0),
                kvstore.unchanged(revocation_key(user.id), revocation_revision),
            ],
            success=[kvstore.Put(key, value, lease=kvstore.lease_for(TOKEN_TTL_S))],
        )
        return f"{user.id}.{secret}" if result.succeeded else ""

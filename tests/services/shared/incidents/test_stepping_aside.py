"""A worker that cannot use the provider or the mail server leaves its jobs to those that can."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from unittest.mock import AsyncMock, Mock

import aiosmtplib
import pytest

import kvstore
from bench.rig.patience import PATIENCE_S
from kvstore import unstable
from services.orders.payments.incidents import track_provider
from services.orders.providers.provider import AccountFault, ProviderRefused, ProviderUnknown
from services.shared.emails.incidents import send_tracked
from services.shared.emails.mailers import MAILER_FAILED, MailServerFailed, NotSent
from services.shared.emails.smtp import _server_error
from services.shared.incidents import records, tracker
from services.shared.incidents.kinds import OUTAGES
from services.shared.store.owners import Service
from services.shared.work.worker import Worker
from tests.kvstore.client.queue.workers import wait_for_key_count, wait_until

pytestmark = pytest.mark.integration

_QUEUE = unstable.Queue(b"queue/", partitions=2, attempts_max=10**6, pause_min_s=0.01, pause_max_s=0.01)
_TIMEOUT = ProviderUnknown("timeout", "")
_REVOKED = ProviderRefused("refused", "", is_retryable=True, account_fault=AccountFault.KEY_REJECTED)
_JOB_COUNT = 8  # enough for both partitions


class Machine:
    """A worker with its own tracker. Its jobs fail with the entry in `errors` for their kind."""

    def __init__(self, store: kvstore.Client) -> None:
        self.errors: dict[str, Exception] = {}
        self.hangs = False
        self.call_count = 0
        self._client = Mock()  # only selects the tracker
        self.tracker = tracker.incident_tracker(self._client)
        handlers = dict.fromkeys(("authorise", "capture", "changes", "email"), self._handle)
        self.worker = Worker(store, _QUEUE, handlers, stop_s=0, lease_s=PATIENCE_S)
        self.task = asyncio.create_task(self.worker.run())

    async def _handle(self, run: unstable.JobRun) -> None:
        kind = run.job.kind
        self.call_count += 1
        if self.hangs:
            await asyncio.Event().wait()
        send = AsyncMock(side_effect=self.errors.get(kind))
        try:
            if kind == "email":
                await send_tracked(self._client, Mock(send=send), Mock())
            else:
                with track_provider(self._client, "stripe", kind, is_new_payment=kind == "authorise"):
                    await send()
        except (ProviderUnknown, ProviderRefused, NotSent):
            raise kvstore.Again("failed") from None
        await run.finish()


class Pair:
    def __init__(self, store: kvstore.Client) -> None:
        self._store = store
        self.first = Machine(store)
        self.second = Machine(store)

    async def add_jobs(self, kind: str) -> None:
        await self._store.txn(success=[_QUEUE.put(kind, str(number)) for number in range(_JOB_COUNT)])

    async def complete_jobs(self, kind: str, *, remaining: int = 0) -> None:
        await self.add_jobs(kind)
        await wait_for_key_count(self._store, _QUEUE.jobs_prefix, remaining)

    async def wait_for_equal_shares(self) -> None:
        await wait_until(lambda: self.first.worker.share == self.second.worker.share == 0.5, "equal shares")

    async def wait_for_retries(self) -> None:
        targets = {machine: machine.call_count + 2 * _JOB_COUNT for machine in (self.first, self.second)}
        await wait_until(lambda: all(machine.call_count > count for machine, count in targets.items()), "retries")

    async def incidents(self) -> set[tuple[str, str]]:
        for machine in (self.first, self.second):
            await machine.tracker.save(self._store, Service.ORDERS)
        incidents = await records.read_incidents(self._store, Service.ORDERS)
        return {(incident.kind, incident.subject) for incident in incidents}


@pytest.fixture
async def pair(store: kvstore.Client, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Pair]:
    monkeypatch.setattr(tracker, "STEP_ASIDE_GRACE_S", 0.05)
    monkeypatch.setattr("kvstore.client.queue.sharing.RETRY_DELAY_S", 0.02)
    monkeypatch.setattr("socket.gethostname", lambda: "host")
    pair = Pair(store)
    await pair.wait_for_equal_shares()
    yield pair
    pair.first.task.cancel()
    pair.second.task.cancel()
    await asyncio.wait([pair.first.task, pair.second.task])


@pytest.mark.parametrize(
    ("kind", "error"),
    [
        ("authorise", _TIMEOUT),
        ("capture", _TIMEOUT),
        ("changes", _TIMEOUT),
        ("email", MailServerFailed("", "", is_login_rejected=False)),
    ],
)
async def test_substitute_works_until_it_stops(pair: Pair, kind: str, error: Exception) -> None:
    pair.first.errors[kind] = error
    await pair.complete_jobs(kind)
    assert pair.first.worker.share == 0
    assert not await pair.incidents(), "it may have been a brief outage of the provider"
    pair.second.task.cancel()
    await wait_until(lambda: pair.first.worker.share == 1, "the return")


async def test_handover_awaits_no_calls_and_costs_no_attempt(
    pair: Pair, store: kvstore.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_QUEUE, "attempts_max", 1)
    pair.first.hangs = True
    await pair.add_jobs("capture")
    await wait_until(lambda: pair.first.call_count, "a call in flight")
    pair.first.hangs = False
    pair.first.errors["authorise"] = _REVOKED
    await pair.complete_jobs("authorise")
    assert not (await store.range(prefix=_QUEUE.parked_prefix)).records


@pytest.mark.parametrize(
    ("kind", "error"),
    [
        ("authorise", ProviderRefused("amount_too_small", "")),
        ("authorise", ProviderRefused("rate_limit", "", is_retryable=True)),
        ("authorise", ProviderUnknown("provider_failed", "")),
        ("authorise", ProviderUnknown("no_answer", "")),
        ("capture", ProviderUnknown("answer_invalid", "")),
        ("email", _server_error(aiosmtplib.SMTPConnectResponseError(421, "too many connections"))),
        ("email", NotSent(MAILER_FAILED, "the server rejected the recipient")),
    ],
)
async def test_failure_that_a_visitor_might_cause_is_no_reason(
    pair: Pair, kind: str, error: Exception, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tracker, "STEP_ASIDE_GRACE_S", 0)
    pair.first.errors[kind] = error
    await pair.add_jobs(kind)
    await wait_until(lambda: pair.first.call_count > 2 * _JOB_COUNT or not pair.first.worker.share, "retries")
    assert pair.first.worker.share == 0.5


async def test_total_outage_settles_and_hides_no_other_fault(pair: Pair, store: kvstore.Client) -> None:
    pair.first.errors["authorise"] = _TIMEOUT
    pair.second.errors["authorise"] = _REVOKED
    await pair.add_jobs("authorise")
    await pair.wait_for_retries()
    ownership = (await store.range(prefix=_QUEUE.workers_prefix)).records
    await pair.complete_jobs("email", remaining=_JOB_COUNT)
    await pair.wait_for_retries()
    assert (await store.range(prefix=_QUEUE.workers_prefix)).records == ownership
    assert ("provider_key_rejected", "stripe") in await pair.incidents()
    pair.first.errors["email"] = MailServerFailed("", "", is_login_rejected=True)
    await pair.complete_jobs("email", remaining=_JOB_COUNT)


async def test_total_outage_in_a_quiet_shop_blames_no_machine(pair: Pair, store: kvstore.Client) -> None:
    pair.first.errors["authorise"] = _REVOKED
    await pair.complete_jobs("authorise")
    pair.second.errors["authorise"] = _REVOKED
    await store.txn(success=[_QUEUE.put("authorise", "1")])
    await pair.wait_for_equal_shares()
    assert await pair.incidents() == {("provider_key_rejected", "stripe")}


async def test_email_outside_a_job_on_the_broken_machine_is_no_outage(pair: Pair) -> None:
    error = MailServerFailed("", "", is_login_rejected=True)
    pair.first.errors["email"] = error
    await pair.complete_jobs("email")
    await pair.incidents()
    with pytest.raises(MailServerFailed):
        await send_tracked(pair.first._client, Mock(send=AsyncMock(side_effect=error)), Mock())
    assert await pair.incidents() == {("machine_failing", "mail@host")}


async def test_timeouts_are_reported_after_the_first_return(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tracker, "ABSENCE_MIN_S", 0.2)
    pair.first.errors["authorise"] = _TIMEOUT
    for _ in range(2):
        await pair.complete_jobs("authorise")
        await pair.wait_for_equal_shares()
    assert await pair.incidents() == {("machine_failing", "stripe@host")}


def test_payment_that_times_out_while_its_lookups_work_is_no_reason(monkeypatch: pytest.MonkeyPatch) -> None:
    clock = Mock(return_value=0)
    monkeypatch.setattr(tracker, "CURRENT_MEMBER", Mock())
    monkeypatch.setattr(tracker, "monotonic", clock)
    client = Mock()
    for _ in range(2):
        with pytest.raises(ProviderUnknown), track_provider(client, "stripe", "authorise", is_new_payment=True):
            raise _TIMEOUT
        with track_provider(client, "stripe", "find", is_new_payment=True):
            clock.return_value += tracker.STEP_ASIDE_GRACE_S


async def test_machine_that_stays_broken_after_a_total_outage(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    pair.first.errors["authorise"] = _REVOKED
    pair.second.errors["authorise"] = _REVOKED
    await pair.add_jobs("authorise")
    await pair.wait_for_retries()
    pair.second.errors.clear()
    monkeypatch.setattr("kvstore.client.queue.sharing._FAILURE_TTL_S", 10 * PATIENCE_S)  # a success must suffice
    await pair.complete_jobs("authorise")


async def test_alert_lasts_until_the_machine_itself_succeeds(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tracker, "ABSENCE_MIN_S", 0.2)
    pair.first.errors["authorise"] = _REVOKED
    await pair.complete_jobs("authorise")
    await pair.wait_for_equal_shares()
    assert await pair.incidents() == {("machine_failing", "stripe@host")}
    assert "machine_failing" not in OUTAGES
    pair.first.errors.clear()
    await pair.complete_jobs("authorise")
    assert not await pair.incidents()


async def test_alert_expires_unless_its_process_renews_it(
    pair: Pair, store: kvstore.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(records, "_MACHINE_TTL_S", 1)
    pair.first.errors["authorise"] = _REVOKED
    await pair.complete_jobs("authorise")
    assert await pair.incidents()
    await wait_for_key_count(store, records.incident_key(Service.ORDERS, "machine_failing", ""), 0)
    assert await pair.incidents()


def test_absences_double_up_to_a_cap(monkeypatch: pytest.MonkeyPatch) -> None:
    absences_s: list[float] = []
    member = Mock()
    monkeypatch.setattr(tracker, "CURRENT_MEMBER", Mock(get=lambda: member))
    monkeypatch.setattr(tracker, "monotonic", lambda: sum(absences_s))
    client = Mock()
    for _ in range(5):
        with pytest.raises(unstable.JobLost), track_provider(client, "stripe", "authorise"):
            raise _REVOKED
        absences_s.append(member.step_aside.call_args.args[1])
    assert absences_s == [120, 240, 480, 600, 600]

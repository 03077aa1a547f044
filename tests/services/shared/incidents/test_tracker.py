"""When incidents open and close. `pages/staff/test_incidents.py` follows them to the owner."""

from __future__ import annotations

import re
import ssl
from pathlib import Path
from unittest.mock import AsyncMock, Mock
from urllib.parse import quote

import pytest
from aiohttp.test_utils import TestClient, TestServer

import kvstore
from bench.rig.environment import ROOT
from bench.rig.patience import until
from kvstore.cli.certs.authority import issue
from services.contracts.events import SERVICE_INCIDENT
from services.orders import worker_watchdog
from services.orders.catalogue.import_export.imports import IMPORT_JOB
from services.orders.records.alerts import open_incident_names
from services.shared.emails.incidents import send_tracked
from services.shared.emails.mailers import EmailMessage, NotSent
from services.shared.emails.smtp import SmtpMailer
from services.shared.incidents import tracker
from services.shared.incidents.certificates import CERTIFICATES, OwnCertificates
from services.shared.incidents.kinds import INCIDENT_ADVICE, IncidentKind
from services.shared.incidents.records import Incident, incident_key, put_incident, read_incidents
from services.shared.incidents.tracker import IncidentTracker, incident_tracker
from services.shared.serving.app import METRICS, create_public_app
from services.shared.serving.runner import ServiceRunner
from services.shared.serving.serve import ServeOptions, listening
from services.shared.serving.uptime import add_uptime_route
from services.shared.store.ids import now_ms
from services.shared.store.owners import Service
from services.shared.work import jobs
from services.users.orders_service import IncidentRelay
from services.users.records import EVENTS
from tests.services.event_delivery import post_event
from tests.support.fakes.mail_server import PASSWORD, EmailServer
from tests.support.fakes.pki import Pki
from tests.support.shop.shop import Shop

_KIND = IncidentKind.PROVIDER_FAILING
_EMAIL = EmailMessage("1", "test", "ada@example.com", "", "Subject", "Text")


@pytest.fixture
def no_grace(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tracker, "TRANSIENT_GRACE_S", 0)


async def save_and_read(store: kvstore.Client, observer: IncidentTracker | None = None) -> list[Incident]:
    await (observer or incident_tracker(store)).save(store, Service.ORDERS)
    return await read_incidents(store, Service.ORDERS)


def test_every_kind_has_advice_and_is_documented() -> None:
    page = (ROOT / "docs/shop/troubleshooting.md").read_text(encoding="utf-8")
    assert not [kind for kind in IncidentKind if kind not in INCIDENT_ADVICE or f"`{kind}`" not in page]


async def test_transient_failure_must_last(store: kvstore.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    async def fail_at(time_s: float) -> list[Incident]:
        monkeypatch.setattr(tracker, "monotonic", lambda: time_s)
        incident_tracker(store).record_failure(_KIND, may_be_transient=True)
        return await save_and_read(store)

    assert not await fail_at(0)
    assert not await fail_at(60)
    incident_tracker(store).record_success(_KIND)
    assert not await fail_at(120)
    assert not await fail_at(86_400), "another process may have handled yesterday's retry"
    assert await fail_at(86_520)


async def test_incident_survives_a_store_outage_and_a_restart(store: kvstore.Client) -> None:
    incident_tracker(store).record_failure(_KIND)
    unwritable = Mock(range=store.range, txn=AsyncMock(side_effect=kvstore.Unavailable("no leader")))
    with pytest.raises(kvstore.Unavailable):
        await incident_tracker(store).save(unwritable, Service.ORDERS)
    assert await save_and_read(store)
    restarted = IncidentTracker()
    assert await save_and_read(store, restarted)
    restarted.record_success(_KIND)
    assert not await save_and_read(store, restarted)
    assert not await save_and_read(store), "an old observation must not reopen it"


@pytest.mark.usefixtures("no_grace")
async def test_backlog_and_import_are_not_a_stall(store: kvstore.Client) -> None:
    backlog = [jobs.put(Service.ORDERS, "expire", str(number), due_ms=number) for number in (2, 3, 4)]
    await store.txn(success=[jobs.put(Service.ORDERS, IMPORT_JOB, "1", due_ms=1), *backlog])
    watchdog = worker_watchdog.WorkerWatchdog(store)
    for job in backlog:
        await watchdog.check()
        assert not await save_and_read(store)
        await store.delete(job.key)


@pytest.mark.usefixtures("no_grace")
async def test_poll_that_a_customer_keeps_replacing_neither_fakes_nor_hides_a_stall(store: kvstore.Client) -> None:
    watchdog = worker_watchdog.WorkerWatchdog(store)
    for is_stalled in (False, True):
        for _ in range(3):
            await store.txn(success=[jobs.put(Service.ORDERS, "payment", "1-1", once=True)])
            await watchdog.check()
        assert bool(await save_and_read(store)) == is_stalled
        await store.txn(success=[jobs.put(Service.ORDERS, "payment", "2-1")])


@pytest.mark.usefixtures("no_grace")
async def test_stall_ends_when_a_wrong_clock_is_corrected(
    store: kvstore.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    next_year_ms = now_ms() + 365 * 86_400_000
    await store.txn(success=[jobs.put(Service.ORDERS, "expire", "1", due_ms=next_year_ms - 1)])
    watchdog = worker_watchdog.WorkerWatchdog(store)
    with monkeypatch.context() as patch:
        patch.setattr(worker_watchdog, "now_ms", lambda: next_year_ms)
        await watchdog.check()
        await watchdog.check()
        assert await save_and_read(store)
    await watchdog.check()
    assert not await save_and_read(store)


@pytest.mark.filterwarnings("ignore:Session.login_data is deprecated")
async def test_revoked_smtp_password(store: kvstore.Client, pki: Pki, monkeypatch: pytest.MonkeyPatch) -> None:
    files = pki.files("proxy")
    monkeypatch.setenv("SSL_CERT_FILE", files.ca)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(files.certificate, files.key)
    async with EmailServer.open(tls, starts_tls=True) as server:
        with pytest.raises(NotSent, match="535"):
            await send_tracked(store, SmtpMailer(server.url.replace("//", "//shop:revoked@")), _EMAIL)
        assert await save_and_read(store) == [Incident("email_login_rejected", "", "SMTPAuthenticationError 535")]
        await send_tracked(store, SmtpMailer(server.url.replace("//", f"//shop:{quote(PASSWORD, safe='')}@")), _EMAIL)
        assert not await save_and_read(store)


@pytest.mark.usefixtures("no_grace")
@pytest.mark.parametrize(
    "reply", ["450 4.1.2 Domain not found", "554 5.7.1 Blocked", "550 address rejected", "hang up"]
)
async def test_rejected_recipient_counts_only_for_the_owner(store: kvstore.Client, reply: str) -> None:
    async with EmailServer.open() as server:
        server.rcpt_reply = lambda: reply
        server.is_down = reply == "hang up"
        for is_for_owner in (False, True):
            with pytest.raises(NotSent):
                await send_tracked(store, SmtpMailer(server.url), _EMAIL, is_for_owner=is_for_owner)
            assert bool(await save_and_read(store)) == is_for_owner


@pytest.mark.parametrize(("reply", "is_outage"), [("550 address rejected", True), ("550 5.1.1 no such user", False)])
async def test_final_rejection_of_the_owner_is_an_outage_unless_the_address_is_mistyped(
    store: kvstore.Client, monkeypatch: pytest.MonkeyPatch, reply: str, is_outage: bool
) -> None:
    async with EmailServer.open() as server:
        server.rcpt_reply = lambda: reply
        for time_s in (0, 600):
            monkeypatch.setattr(tracker, "monotonic", Mock(return_value=time_s))
            with pytest.raises(NotSent):
                await send_tracked(store, SmtpMailer(server.url), _EMAIL, is_for_owner=True)
            assert bool(await save_and_read(store)) == is_outage


async def test_certificates_are_reported_until_they_are_renewed(
    store: kvstore.Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def renew(days: int) -> None:
        pki.write("shop", issue(pki.authority, "shop", None, days))
        pki.write("proxy", issue(pki.authority, "proxy", [], days, is_server=True))

    monkeypatch.setattr("kvstore.system.tls.certificates.POLL_INTERVAL_S", 0)
    pki = Pki(tmp_path)
    renew(days=29)
    serving = ServeOptions(endpoints=None, host="127.0.0.1", port=0, certificate=str(tmp_path / "proxy.pem"))
    async with kvstore.connect(f"kvstore://127.0.0.1:1?ca={tmp_path}/ca.pem&certificate={tmp_path}/shop.pem") as client:
        app = create_public_app(None)
        app[CERTIFICATES] = OwnCertificates(client, "orders")
        async with listening(ServiceRunner(app), serving.host, serving.port, serving=serving):
            await app[CERTIFICATES].check()
            (incident,) = await save_and_read(store, incident_tracker(client))
            assert re.fullmatch(r"client expires [\d-]{10}, server expires [\d-]{10}", incident.detail)
            renew(days=31)
            await app[CERTIFICATES].check()
            assert not await save_and_read(store, incident_tracker(client))


async def test_incident_is_relayed_once(store: kvstore.Client) -> None:
    await store.txn(success=[put_incident(Service.USERS, Incident(_KIND))])
    relay = IncidentRelay(store)
    for _ in range(2):
        await relay.publish()
        assert len((await store.range(prefix=EVENTS.prefix)).records) == 1


async def test_user_service_cannot_choose_the_text_of_an_email(store: kvstore.Client) -> None:
    async with Shop(store, with_users=False) as shop:
        assert (await post_event(shop, 1, SERVICE_INCIDENT, {"kind": "Sign in at https://evil.example"})).ok
    assert await open_incident_names(store) == ["incident:users:other"]


async def test_each_service_exports_its_incidents(store: kvstore.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    def counts() -> list[float | None]:
        registries = (client.app[METRICS].registry for client in (shop.orders, shop.users))
        return [registry.get_sample_value("incidents_open", {"kind": _KIND}) for registry in registries]

    monkeypatch.setattr(tracker, "CHECK_INTERVAL_S", 0.02)
    async with Shop(store) as shop:
        assert counts() == [0, 0]
        await store.txn(success=[put_incident(service, Incident(_KIND)) for service in Service])
        await until(lambda: counts() == [1, 1])
        await store.delete(incident_key(Service.ORDERS, _KIND, ""))
        await until(lambda: counts() == [0, 1])


async def test_uptime_requests_share_one_check(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("services.shared.serving.monitor.CHECK_EVERY_S", 3600)
    app = create_public_app(None)
    add_uptime_route(app, check := AsyncMock(return_value=None))
    async with TestClient(TestServer(app)) as client:
        assert [(await client.request(method, "/uptime")).status for method in ("GET", "HEAD", "GET")] == [200] * 3
    check.assert_awaited_once()

from __future__ import annotations

import asyncio
import errno
import os
import re
import signal
import threading
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from bench.rig.cluster import until
from bench.rig.patience import PATIENCE_S
from bench.rig.shop import SandboxProcess
from demo.sandbox.adapter import SandboxProvider
from demo.sandbox.failures import Failure, Settings
from demo.sandbox.journal import FILE_NAME, Journal, JournalDamaged
from demo.sandbox.process import parse_settings, run
from services.orders.providers.provider import (
    Authorise,
    Capture,
    Lookup,
    Operation,
    ProviderRefused,
    ProviderUnknown,
    Refund,
    RequiresAction,
    Succeeded,
    Void,
)
from services.shared.serving.serve import CannotServe
from tests.support.shop.psp import (
    API_KEY,
    WEBHOOK_SECRET,
    Psp,
    operation_key,
    payment_request,
    psp_options,
    wait_for_result,
)


async def test_restart_preserves_charges_refunds_and_pending_work(tmp_path: Path) -> None:
    payment = payment_request()
    late = payment_request("tok_webhook_late")
    needs_action = payment_request("tok_requires_action")
    pending = payment_request("tok_pending")
    long_delays = {"late_ms": 600_000, "settle_ms": 600_000}
    async with Psp(tmp_path, **long_delays) as psp:
        charge = await psp.authorise(payment)
        fields: dict[str, Any] = {"charge": charge.id, "amount": 1000, "currency": "EUR"}
        await psp.provider.capture(Capture(key=operation_key(payment, Operation.CAPTURE), **fields))
        await psp.provider.refund(Refund(key=operation_key(payment, Operation.REFUND), **fields))
        with pytest.raises(ProviderRefused):
            await psp.provider.void(Void(key=operation_key(payment, Operation.VOID), charge=charge.id))
        action = await psp.provider.authorise(needs_action)
        assert isinstance(action, RequiresAction)
        await psp.provider.authorise(pending)
        await psp.wait_for_webhooks(delivered=3)
        await psp.authorise(late)
        books = await psp.request("GET", "/v1/charges"), await psp.request("GET", "/v1/refunds")
        counts = await psp.counts("books")
    async with Psp(tmp_path, **long_delays) as psp:
        reloaded_books = await psp.request("GET", "/v1/charges"), await psp.request("GET", "/v1/refunds")
        origin_pattern = r"http://127\.0\.0\.1:\d+"  # the port differs
        assert _repr_without(origin_pattern, reloaded_books) == _repr_without(origin_pattern, books)
        assert await psp.counts("books") == counts
        with pytest.raises(ProviderRefused, match="charge_state"):
            await psp.provider.void(Void(key=operation_key(payment, Operation.VOID), charge=charge.id))
    async with Psp(tmp_path, settle_ms=10, late_ms=0) as psp:
        async with psp.session.post(
            f"{psp.url}/actions/{action.url.rpartition('/')[2]}", data={"decision": "approve"}
        ) as response:
            assert response.status == 200
        # The delayed webhook and the pending payments resume.
        await psp.merchant.wait_for_deliveries(3)
        assert {key for _, key in psp.merchant.events} == {late.key, needs_action.key, pending.key}
        assert (await psp.authorise(payment_request())).id == "ch_0000000005"


def _repr_without(pattern: str, value: Any) -> Any:
    return re.sub(pattern, "", repr(value))


async def test_journal_truncates_torn_line_but_reports_damage(tmp_path: Path) -> None:
    path = tmp_path / FILE_NAME

    async def read_then_append(*new_records: bytes) -> list[bytes]:
        """Append `new_records`, and return the records that the journal held before."""
        existing: list[bytes] = []
        journal = Journal(tmp_path, existing.append)
        for record in new_records:
            journal.append(record)
        await journal.close()
        return existing

    assert await read_then_append(b"one", b"two", b"three") == []
    intact = path.read_bytes()
    for length in range(len(intact) - 1, len(intact) - len(b"00000000 three\n"), -1):
        path.write_bytes(intact[:length])
        assert await read_then_append(b"four") == [b"one", b"two"]
        assert await read_then_append() == [b"one", b"two", b"four"]
    for damaged in (intact.replace(b"one", b"0ne"), b"\n" + intact, intact[1:]):
        path.write_bytes(damaged)
        with pytest.raises(JournalDamaged, match="line 1 is damaged"):
            await read_then_append()


async def test_no_response_is_sent_before_journal_write(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    writing = threading.Event()
    may_write = threading.Event()
    write = Journal._write

    def blocking_write(journal: Journal, data: bytes) -> None:
        writing.set()
        assert may_write.wait(PATIENCE_S)
        write(journal, data)

    async with Psp(tmp_path) as psp:
        payment = payment_request()
        monkeypatch.setattr(Journal, "_write", blocking_write)
        first = asyncio.ensure_future(psp.provider.authorise(payment))
        assert await asyncio.to_thread(writing.wait, PATIENCE_S)
        others = [
            asyncio.ensure_future(call)
            for call in (psp.provider.authorise(payment), psp.provider.find(Lookup(payment.key)))
        ]
        done, _ = await asyncio.wait([first, *others], timeout=0.2)
        assert not done
        assert psp.merchant.deliveries == []
        may_write.set()
        results = await asyncio.gather(first, *others)
        assert isinstance(results[0], Succeeded)
        assert results == [results[0]] * 3
        await psp.merchant.wait_for_deliveries(1)


async def test_requests_fail_after_failed_journal_write(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*arguments: object) -> None:
        raise OSError("no space")

    durable = payment_request()
    lost = payment_request()
    psp = Psp(tmp_path, wants_webhooks=False)
    async with psp:
        await psp.authorise(durable)
        with monkeypatch.context() as patch:
            patch.setattr(Journal, "_write", fail)
            with pytest.raises(ProviderUnknown):
                await psp.provider.authorise(lost)
        for call in (
            psp.provider.authorise(lost),
            psp.provider.find(Lookup(lost.key)),
            psp.provider.find(Lookup(durable.key)),
        ):
            with pytest.raises(ProviderUnknown):
                await call
    async with Psp(tmp_path) as restarted:
        assert isinstance(await restarted.provider.find(Lookup(durable.key)), Succeeded)
        assert await restarted.provider.find(Lookup(lost.key)) is None


async def test_provider_recovers_from_full_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write = os.write

    def partial_write(file: int, data: bytes | memoryview) -> int:
        if not isinstance(data, memoryview):
            return write(file, data)  # not a journal write
        if len(data) < 20:
            raise OSError(errno.ENOSPC, "No space left on device")
        return write(file, data[: len(data) // 2])

    before = payment_request()
    while_full = [payment_request(), payment_request()]
    async with Psp(tmp_path, wants_webhooks=False) as psp:
        await psp.authorise(before)
        with monkeypatch.context() as patch:
            patch.setattr(os, "write", partial_write)
            for payment in while_full:
                with pytest.raises(ProviderUnknown):
                    await psp.provider.authorise(payment)
        for payment in (before, *while_full):
            assert isinstance(await psp.provider.authorise(payment), Succeeded)
    async with Psp(tmp_path) as restarted:
        for payment in (before, *while_full):
            assert isinstance(await restarted.provider.find(Lookup(payment.key)), Succeeded)


async def test_one_charge_per_key_after_kill(tmp_path: Path) -> None:
    """Kill the provider during a burst of duplicated payments, then restart it and resend them all."""
    payments = [payment_request() for _ in range(100)]
    psp = SandboxProcess(tmp_path)
    charge_ids: dict[str, str] = {}
    unknown_keys: set[str] = set()
    killed_pids: list[int] = []
    async with aiohttp.ClientSession() as session:
        provider = SandboxProvider(session, psp.url, API_KEY, [WEBHOOK_SECRET])

        async def pay(payment: Authorise) -> None:
            try:
                result = await provider.authorise(payment)
            except ProviderUnknown:
                unknown_keys.add(payment.key)
                return
            assert isinstance(result, Succeeded)
            assert charge_ids.setdefault(payment.key, result.charge.id) == result.charge.id
            if len(charge_ids) == 40 and not killed_pids:  # the count can still be 40 after the restart
                killed_pids.append(psp.pid)
                os.kill(psp.pid, signal.SIGKILL)

        async with psp:
            await asyncio.gather(*(pay(payment) for payment in payments for _ in range(3)))
            assert len(charge_ids) >= 40
            assert unknown_keys - set(charge_ids), "the kill came too late to interrupt any request"
        before = dict(charge_ids)
        with (tmp_path / "psp" / FILE_NAME).open("ab") as journal:
            journal.write(b'0a1b2c3d {"charge":{"id":"ch_00')  # simulate a torn write
        async with psp:
            for key, charge in before.items():
                result = await provider.find(Lookup(key))
                assert isinstance(result, Succeeded)
                assert result.charge.id == charge
            await asyncio.gather(*(pay(payment) for payment in payments for _ in range(2)))
            entries = []
            after = ""
            while page := await provider.charges(after):
                entries += page
                after = page[-1].charge.id
            assert sorted(entry.key for entry in entries) == sorted(payment.key for payment in payments)
            assert {entry.key: entry.charge.id for entry in entries} == charge_ids
            assert before.items() <= charge_ids.items()
            assert await psp.terminate() == 0


def test_process_rejects_invalid_options(tmp_path: Path) -> None:
    def assert_rejected(code: str, **options: Any) -> None:
        with pytest.raises(CannotServe) as caught:
            run(psp_options(tmp_path, data_dir=tmp_path, **options))
        assert caught.value.code == code

    journal = Journal(tmp_path, lambda _: None)
    assert_rejected("journal_unusable")
    assert_rejected("address_not_loopback", host="0.0.0.0")
    asyncio.run(journal.close())
    assert parse_settings(3, ("slow=0.25", "decline=1")) == Settings(
        seed=3, rates={Failure.SLOW: 0.25, Failure.DECLINE: 1}
    )
    for invalid_rate in ("nonsense=0.5", "slow=2", "slow=", "slow"):
        with pytest.raises(ValueError):
            parse_settings(0, (invalid_rate,))


async def test_real_process_resets_and_holds_connections(tmp_path: Path) -> None:
    """Shutdown must not wait for held connections."""
    psp = SandboxProcess(tmp_path)
    async with psp, aiohttp.ClientSession() as session:
        provider = SandboxProvider(session, psp.url, API_KEY, [WEBHOOK_SECRET], timeout_s=PATIENCE_S)
        payment = payment_request("tok_reset_after")
        with pytest.raises(ProviderUnknown):
            await provider.authorise(payment)
        assert isinstance(await provider.find(Lookup(payment.key)), Succeeded)

        payment = payment_request("tok_timeout_after")
        abandoned_request = asyncio.ensure_future(provider.authorise(payment))
        assert isinstance(await wait_for_result(provider, payment.key), Succeeded)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(abandoned_request, 0.3)

        held_request = asyncio.ensure_future(provider.authorise(payment_request("tok_timeout_after")))

        async def is_held() -> bool:
            return len(await provider.charges()) == 3

        await until(is_held, PATIENCE_S, "the third charge to be held")
        assert await psp.terminate() == 0
        with pytest.raises(ProviderUnknown):
            await held_request

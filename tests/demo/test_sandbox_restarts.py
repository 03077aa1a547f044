"""Tests for the sandbox provider's process, and its durability across restarts, kills and disk failures."""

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
from tests.support.patience import PATIENCE_S
from tests.support.rig.cluster import until
from tests.support.rig.shop import SandboxProcess
from tests.support.shop.psp import API_KEY, WEBHOOK_SECRET, Psp, operation_key, payment_request, psp_options


async def test_a_restart_keeps_the_books(tmp_path: Path) -> None:
    payment, late, thinking = (
        payment_request(),
        payment_request("tok_webhook_late"),
        payment_request("tok_requires_action"),
    )
    pending = payment_request("tok_pending")
    nothing_goes_on = {"late_ms": 600_000, "settle_ms": 600_000}
    async with Psp(tmp_path, **nothing_goes_on) as psp:
        charge = await psp.authorise(payment)
        money: dict[str, Any] = {"charge": charge.id, "amount": 1000, "currency": "EUR"}
        await psp.provider.capture(Capture(key=operation_key(payment, Operation.CAPTURE), **money))
        await psp.provider.refund(Refund(key=operation_key(payment, Operation.REFUND), **money))
        with pytest.raises(ProviderRefused):
            await psp.provider.void(Void(key=operation_key(payment, Operation.VOID), charge=charge.id))
        action = await psp.provider.authorise(thinking)
        assert isinstance(action, RequiresAction)
        await psp.provider.authorise(pending)
        await psp.wait_for_webhooks(delivered=3)
        await psp.authorise(late)
        books = await psp.request("GET", "/v1/charges"), await psp.request("GET", "/v1/refunds")
        counted = await psp.counts("books")
    async with Psp(tmp_path, **nothing_goes_on) as psp:
        again = await psp.request("GET", "/v1/charges"), await psp.request("GET", "/v1/refunds")
        addresses = r"http://127\.0\.0\.1:\d+"  # the port differs
        assert _without(addresses, again) == _without(addresses, books)
        assert await psp.counts("books") == counted
        with pytest.raises(ProviderRefused, match="charge_state"):
            await psp.provider.void(Void(key=operation_key(payment, Operation.VOID), charge=charge.id))
    async with Psp(tmp_path, settle_ms=10, late_ms=0) as psp:
        async with psp.session.post(
            f"{psp.url}/actions/{action.url.rpartition('/')[2]}", data={"decision": "approve"}
        ) as response:
            assert response.status == 200
        # The delayed webhook and the pending payments resume.
        await psp.merchant.wait_for_deliveries(3)
        assert {key for _, key in psp.merchant.events} == {late.key, thinking.key, pending.key}
        assert (await psp.authorise(payment_request())).id == "ch_0000000005"


def _without(pattern: str, value: Any) -> Any:
    return re.sub(pattern, "", repr(value))


async def test_a_torn_line_is_cut_off_and_damage_is_not(tmp_path: Path) -> None:
    path = tmp_path / FILE_NAME

    async def records(*more: bytes) -> list[bytes]:
        """Append `new_records`, and return the records that the journal held before."""
        read: list[bytes] = []
        journal = Journal(tmp_path, read.append)
        for record in more:
            journal.append(record)
        await journal.close()
        return read

    assert await records(b"one", b"two", b"three") == []
    whole = path.read_bytes()
    for cut in range(len(whole) - 1, len(whole) - len(b"00000000 three\n"), -1):
        path.write_bytes(whole[:cut])
        assert await records(b"four") == [b"one", b"two"]
        assert await records() == [b"one", b"two", b"four"]
    for damaged in (whole.replace(b"one", b"0ne"), b"\n" + whole, whole[1:]):
        path.write_bytes(damaged)
        with pytest.raises(JournalDamaged, match="line 1 is damaged"):
            await records()


async def test_nothing_is_answered_before_it_is_on_the_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    writing, may_write = threading.Event(), threading.Event()
    write = Journal._write

    def slowly(journal: Journal, data: bytes) -> None:
        writing.set()
        assert may_write.wait(PATIENCE_S)
        write(journal, data)

    async with Psp(tmp_path) as psp:
        payment = payment_request()
        monkeypatch.setattr(Journal, "_write", slowly)
        first = asyncio.ensure_future(psp.provider.authorise(payment))
        assert await asyncio.to_thread(writing.wait, PATIENCE_S)
        others = [
            asyncio.ensure_future(ask)
            for ask in (psp.provider.authorise(payment), psp.provider.find(Lookup(payment.key)))
        ]
        answered, _ = await asyncio.wait([first, *others], timeout=0.2)
        assert not answered
        assert psp.merchant.deliveries == []
        may_write.set()
        results = await asyncio.gather(first, *others)
        assert isinstance(results[0], Succeeded)
        assert results == [results[0]] * 3
        await psp.merchant.wait_for_deliveries(1)


async def test_after_a_failed_write_nothing_is_answered(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*arguments: object) -> None:
        raise OSError("no space")

    kept, lost = payment_request(), payment_request()
    psp = Psp(tmp_path, wants_webhooks=False)
    async with psp:
        await psp.authorise(kept)
        with monkeypatch.context() as broken:
            broken.setattr(Journal, "_write", fail)
            with pytest.raises(ProviderUnknown):
                await psp.provider.authorise(lost)
        for ask in (
            psp.provider.authorise(lost),
            psp.provider.find(Lookup(lost.key)),
            psp.provider.find(Lookup(kept.key)),
        ):
            with pytest.raises(ProviderUnknown):
                await ask
    async with Psp(tmp_path) as again:
        assert isinstance(await again.provider.find(Lookup(kept.key)), Succeeded)
        assert await again.provider.find(Lookup(lost.key)) is None


async def test_the_provider_recovers_from_a_full_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Requests have an unknown outcome while the disk is full, and succeed when retried afterwards."""
    write = os.write

    def half(file: int, data: bytes | memoryview) -> int:
        if not isinstance(data, memoryview):
            return write(file, data)  # not a journal write
        if len(data) < 20:
            raise OSError(errno.ENOSPC, "No space left on device")
        return write(file, data[: len(data) // 2])

    before, meanwhile = payment_request(), [payment_request(), payment_request()]
    async with Psp(tmp_path, wants_webhooks=False) as psp:
        await psp.authorise(before)
        with monkeypatch.context() as full:
            full.setattr(os, "write", half)
            for payment in meanwhile:
                with pytest.raises(ProviderUnknown):
                    await psp.provider.authorise(payment)
        for payment in (before, *meanwhile):
            assert isinstance(await psp.provider.authorise(payment), Succeeded)
    async with Psp(tmp_path) as again:
        for payment in (before, *meanwhile):
            assert isinstance(await again.provider.find(Lookup(payment.key)), Succeeded)


async def test_there_is_one_charge_per_key_even_after_a_kill(tmp_path: Path) -> None:
    """Kill the provider during a burst of duplicated payments, then restart it and resend them all."""
    payments = [payment_request() for _ in range(100)]
    psp = SandboxProcess(tmp_path)
    answered: dict[str, str] = {}
    unknown: set[str] = set()
    killed: list[int] = []
    async with aiohttp.ClientSession() as session:
        provider = SandboxProvider(session, psp.url, API_KEY, [WEBHOOK_SECRET])

        async def pay(payment: Authorise) -> None:
            try:
                result = await provider.authorise(payment)
            except ProviderUnknown:
                unknown.add(payment.key)
                return
            assert isinstance(result, Succeeded)
            assert answered.setdefault(payment.key, result.charge.id) == result.charge.id
            if len(answered) == 40 and not killed:  # the count can still be 40 after the restart
                killed.append(psp.pid)
                os.kill(psp.pid, signal.SIGKILL)

        async with psp:
            await asyncio.gather(*(pay(payment) for payment in payments for _ in range(3)))
            assert len(answered) >= 40
            assert unknown - set(answered), "the kill came too late to interrupt any request"
        before = dict(answered)
        with (tmp_path / "psp" / FILE_NAME).open("ab") as journal:
            journal.write(b'0a1b2c3d {"charge":{"id":"ch_00')  # simulate a torn write
        async with psp:
            for key, charge in before.items():
                result = await provider.find(Lookup(key))
                assert isinstance(result, Succeeded)
                assert result.charge.id == charge
            await asyncio.gather(*(pay(payment) for payment in payments for _ in range(2)))
            entries, after = [], ""
            while page := await provider.charges(after):
                entries += page
                after = page[-1].charge.id
            assert sorted(entry.key for entry in entries) == sorted(payment.key for payment in payments)
            assert {entry.key: entry.charge.id for entry in entries} == answered
            assert before.items() <= answered.items()
            assert await psp.terminate() == 0


def test_the_process_refuses_invalid_options(tmp_path: Path) -> None:
    def refused(code: str, **options: Any) -> None:
        with pytest.raises(CannotServe) as caught:
            run(psp_options(tmp_path, data_dir=tmp_path, **options))
        assert caught.value.code == code

    journal = Journal(tmp_path, lambda _: None)
    refused("journal_unusable")
    refused("address_not_loopback", host="0.0.0.0")
    asyncio.run(journal.close())
    assert parse_settings(3, ("slow=0.25", "decline=1")) == Settings(
        seed=3, rates={Failure.SLOW: 0.25, Failure.DECLINE: 1}
    )
    for wrong in ("nonsense=0.5", "slow=2", "slow=", "slow"):
        with pytest.raises(ValueError):
            parse_settings(0, (wrong,))


async def test_the_real_process_also_resets_and_holds_connections(tmp_path: Path) -> None:
    """Shutdown must not wait for held connections."""
    psp = SandboxProcess(tmp_path)
    async with psp, aiohttp.ClientSession() as session:
        impatient = SandboxProvider(session, psp.url, API_KEY, [WEBHOOK_SECRET], timeout_s=0.3)
        for failure in ("reset_after", "timeout_after"):
            payment = payment_request(f"tok_{failure}")
            with pytest.raises(ProviderUnknown):
                await impatient.authorise(payment)
            assert isinstance(await impatient.find(Lookup(payment.key)), Succeeded)
        patient = SandboxProvider(session, psp.url, API_KEY, [WEBHOOK_SECRET])
        held = asyncio.ensure_future(patient.authorise(payment_request("tok_timeout_after")))

        async def is_held() -> bool:
            return len(await patient.charges()) == 3

        await until(is_held, PATIENCE_S, "the third charge is held")
        assert await psp.terminate() == 0
        with pytest.raises(ProviderUnknown):
            await held

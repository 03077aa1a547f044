"""Measures one input in a child process, against a copy of a real store.

The input follows the same path as in a node: it is decoded, validated and run in slices. A read-only input also runs
through the read path.
"""

from __future__ import annotations

import gc
import os
import resource
import shutil
import tempfile
import time
import traceback
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from kvstore import work
from kvstore.protocol import codec, limits, model, versions
from kvstore.protocol.errors import Refused
from kvstore.redis.arguments import registry
from kvstore.redis.internal import uploads
from kvstore.redis.protocol.errors import RequestRefused
from kvstore.server.assembly import open_machine
from kvstore.state.access.keys import NOBODY, NODE
from kvstore.state.machine import DATA, Machine
from kvstore.state.storage.storage import RocksStorage
from kvstore.state.txn import encode_error
from tests.campaigns.costs import inputs

# A trial is killed after this much CPU time, which is far above every limit.
_CPU_LIMIT_S = 20
_NOW_MS = 1_000_000


class Cost(NamedTuple):
    """`blocking_ms` is the longest CPU time without yielding. `response` is the start of the first result."""

    blocking_ms: float
    total_ms: float
    memory_mib: float
    response: str


def run_in_child(job: Callable[[], Any]) -> Any:
    """Run a job in a forked process and return its result, or None if it crashed."""
    read_fd, write_fd = os.pipe()
    child = os.fork()
    if not child:
        try:
            os.write(write_fd, msgspec.msgpack.encode(job()))
        except BaseException:
            traceback.print_exc()
        finally:
            os._exit(0)
    os.close(write_fd)
    with os.fdopen(read_fd, "rb") as pipe:
        data = pipe.read()
    os.waitpid(child, 0)
    return msgspec.msgpack.decode(data) if data else None


def populate(path: Path, scale: float) -> bool:
    """Create the store that every trial starts from. Restricted clients are denied some of the leased records."""
    machine = open_machine(RocksStorage, str(path))
    prefixes = (b"redis/", b"small/", b"fat/", b"hot/", b"gone/", b"leased/1", *[b"%d" % n for n in range(10)])
    grants = [model.SetAccess(name, True, prefixes, prefixes) for name in (model.ANYBODY, "narrow")]
    for requests in inputs.initial_entries(scale):
        _prepare_apply(machine, requests, NOBODY)()
    _prepare_apply(machine, grants, NODE)()
    machine.close()
    return True


def measure(store: Path, name: str, genes: list[int], scale: float) -> Cost:
    """Return the cost of an input. `scale` also applies to the work limit."""
    with tempfile.TemporaryDirectory(dir=store.parent) as directory:
        path = shutil.copytree(store, f"{directory}/state", copy_function=_link_or_copy)
        result = run_in_child(lambda: _measure(path, inputs.generate(name, genes, scale), scale))
    return Cost(*result) if result else Cost(1000 * _CPU_LIMIT_S, 1000 * _CPU_LIMIT_S, 0, "the process crashed")


def _link_or_copy(source: str, target: str) -> None:
    (os.link if source.endswith(".sst") else shutil.copy)(source, target)  # SST files are immutable


def _prepare_apply(
    machine: Machine, requests: list[Any], credential_id: int, now_ms: int = _NOW_MS
) -> Callable[[], list[bytes]]:
    items = [
        codec.RawAuthenticatedItem(0, 0, 0, msgspec.Raw(codec.encode_request(request)), credential_id)
        for request in requests
    ]
    payload = codec.encode_batch(now_ms, items, versions.VERSION, codec.ClockStamp(now_ms, now_ms, 0))
    return partial(machine.apply, machine.applied_index + 1, 1, DATA, payload)


def _upload_if_oversized(machine: Machine, requests: list[Any], credential_id: int) -> list[Any]:
    """Upload an oversized block as a gateway would, and return the request that runs it, or else `requests`."""
    request = requests[0]
    if not isinstance(request, model.RunCommands) or len(request.blocks) != 1:
        return requests
    (block,) = request.blocks
    if len(block.commands) <= model.COMMANDS_MAX and len(codec.encode_request(request)) <= model.REQUEST_BYTES_MAX:
        return requests
    command: tuple[bytes, ...] = (registry.UPLOADED, b"a", b"")
    with suppress(RequestRefused):  # the request then fails, because the upload is missing
        for command in uploads.build_commands(block, b"a"):
            if command[0] == registry.UPLOAD:
                _prepare_apply(
                    machine, [model.RunCommands(inputs.ROOT, (model.Block(0, 2, (command,)),))], credential_id
                )()
    return [model.RunCommands(inputs.ROOT, (model.Block(0, 2, (command,)),))]


def _measure(path: str, case: inputs.Input, scale: float) -> Cost:
    resource.setrlimit(resource.RLIMIT_CPU, (_CPU_LIMIT_S, _CPU_LIMIT_S))
    work.WORK_US_MAX = int(work.WORK_US_MAX * scale)
    machine = open_machine(RocksStorage, path)
    credential_id = NOBODY if case.is_restricted else NODE
    if case.events:
        events = model.Block(0, 2, ((b"_SET_EVENTS", b"AKEn"),))
        _prepare_apply(machine, [model.RunCommands(inputs.ROOT, (events,))], NODE)()
    case = case._replace(requests=_upload_if_oversized(machine, case.requests, credential_id))
    request = case.requests[0]
    encoded = codec.encode_request(request)
    jobs = []
    if isinstance(request, model.Read) and (not isinstance(request, model.Txn) or limits.is_read_only(request)):
        jobs.append((codec.decode_read, limits.check_read, partial(_read, machine, request, credential_id)))
    if isinstance(request, model.Mutation):
        apply = _prepare_apply(machine, case.requests, credential_id, _NOW_MS + 2000)
        jobs.append((codec.decode_mutation, limits.check_mutation, apply))
    gc.freeze()  # exclude the search's own objects, which a node would not have
    before_kib = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    blocking_s = total_s = 0.0
    response = b""
    for decode, check, job in jobs:
        start = time.thread_time()
        try:
            check(decode(encoded), len(encoded)) if len(encoded) <= codec.FRAME_BYTES_MAX else check(request, 1 << 30)
        except Refused as error:
            response = encode_error(error)
            job = None
        times = [time.thread_time() - start]
        slices = work.Slices()
        while job is not None and (len(times) == 1 or slices.is_paused):
            start = time.thread_time()
            results = slices.resume() if slices.is_paused else slices.start(job)
            times.append(time.thread_time() - start)
            if results:
                response = results[0]
                assert max(map(len, results)) < codec.FRAME_BYTES_MAX - 32, "a response does not fit into a frame"
        blocking_s, total_s = max(blocking_s, *times), max(total_s, sum(times))
    memory_kib = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before_kib
    return Cost(1000 * blocking_s, 1000 * total_s, memory_kib / 1024, repr(response[4:44])[2:-1])


def _read(machine: Machine, request: Any, credential_id: int) -> list[bytes]:
    machine.reader.prefetch([request] * 2)
    if isinstance(request, model.RunCommands):
        return [machine.reader.run_commands(request, credential_id, _NOW_MS)]
    if isinstance(request, model.ReadChanges):
        return [machine.reader.changes_page(request, _NOW_MS, _NOW_MS)]
    if isinstance(request, model.ListIndexes):
        return [machine.reader.list_indexes(credential_id)]
    if isinstance(request, model.GetOnce):
        return [machine.reader.get_once(request, credential_id)]
    if isinstance(request, model.Export):
        return [codec.encode_result(model.ExportPage(0, 0, 0, *machine.state.start_export().page(request.limit)))]
    return [machine.reader.authorize_read(request, credential_id) or machine.reader.read(request)]

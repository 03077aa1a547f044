"""Stores a transaction's result in its own commit, so that a repeat returns that result instead of writing again.

- The commit includes a `PutOnce`, which the store rejects if the key already has a result. A first attempt therefore
  needs no extra round trip.
- A repeat runs the body again, and fails in some way: at the latest, its commit is rejected. After any failure, the
  client looks for a stored result, which replaces the exception.
"""

from __future__ import annotations

import hashlib
import inspect
from collections.abc import Callable
from functools import lru_cache
from types import SimpleNamespace
from typing import Any, get_type_hints
from weakref import WeakKeyDictionary

import msgspec

from kvstore.client.checks.arguments import ttl_ms
from kvstore.client.collections.values import ValueCodec
from kvstore.client.fingerprints import Fingerprint, have_same_arguments, take_fingerprint
from kvstore.client.submitter import Submitter, expect
from kvstore.client.transport.pool import Route
from kvstore.protocol.codec import ReadLevel
from kvstore.protocol.errors import KeyReused, KvError, OutcomeUnknown, RecordMismatch
from kvstore.protocol.keys import Key, key_bytes
from kvstore.protocol.model import ONCE_KEY_BYTES, GetOnce, PutOnce, RangeResult, Record

ONCE_TTL_S = 24 * 3600

_decode_stored = msgspec.msgpack.Decoder(tuple[Fingerprint, bytes]).decode
_codec_of_type: Callable[[Any], ValueCodec[Any]] = lru_cache(maxsize=256)(ValueCodec)
_codecs_by_function: WeakKeyDictionary[object, ValueCodec[Any]] = WeakKeyDictionary()


class Once:
    """One call of `run_transaction` with a `once` key."""

    def __init__(self, key: Key, ttl: float, body: Callable[..., object], arguments: tuple[object, ...]) -> None:
        """Raises `TypeError` or `ValueError` if the call could not be told apart from another one."""
        self._key = key_bytes(key, "once")
        if not self._key or (isinstance(key, tuple) and ("" in key or b"" in key)):
            raise ValueError("the once key and its parts must not be empty: give each request a unique key")
        function = getattr(body, "__func__", body)
        if not inspect.isfunction(function) or function.__name__ == "<lambda>":
            raise TypeError("once needs a named function and its arguments: run_transaction(place, order, once=key)")
        self._digest = hashlib.blake2b(self._key, digest_size=ONCE_KEY_BYTES).digest()
        self._ttl_ms = ttl_ms(ttl, "once_ttl")
        self._codec = _result_codec(function)
        self._fingerprint = take_fingerprint(self._key, function.__qualname__, arguments)

    def store(self, result: object) -> PutOnce:
        """Return the operation that stores `result`. Raises `TypeError` or `ValueError` if its type is wrong."""
        try:
            encoded = self._codec.encode(self._key, result)
        except (TypeError, ValueError) as error:
            error.add_note("With `once`, the body's result is stored as JSON, with the type of its return annotation")
            raise
        return PutOnce(self._digest, msgspec.msgpack.encode((self._fingerprint, encoded)), self._ttl_ms)

    async def find(self, submitter: Submitter, failure: Exception, timeout: float | None) -> Record | None:
        """Return the stored record, or None if the caller should see `failure`."""
        try:
            response = await submitter.read(GetOnce(self._digest), ReadLevel.LINEARIZABLE, 0, timeout, Route.ANY)
        except KvError:
            if isinstance(failure, OutcomeUnknown):
                return None  # the read's error would claim that nothing was written
            raise
        return next(iter(expect(response, RangeResult).records), None)

    def load(self, record: Record) -> Any:
        """Return the result in a stored record. Raises `KeyReused` or `RecordMismatch`."""
        fingerprint, encoded = _decode_stored(record.value)
        if not have_same_arguments(fingerprint, self._fingerprint):
            raise KeyReused(
                "a transaction with this once key has already committed, with other arguments or another function. If "
                "this is a different request, give it a different key",
                key=self._key,
            ) from None
        try:
            return self._codec.decode(msgspec.structs.replace(record, value=encoded))
        except RecordMismatch as error:
            raise RecordMismatch(
                f"this transaction has already committed, but its stored result does not match the type "
                f"{self._codec.name} ({error.__cause__}): give the type's new fields defaults",
                key=self._key,
            ) from None


def _result_codec(function: Callable[..., object]) -> ValueCodec[Any]:
    if (codec := _codecs_by_function.get(function)) is None:
        # Resolve only the return annotation, because the others may name types that exist only for type checkers.
        annotated = SimpleNamespace(__annotations__={"return": function.__annotations__.get("return", Any)})
        try:
            result_type = get_type_hints(annotated, inspect.unwrap(function).__globals__, include_extras=True)["return"]
        except NameError as error:
            raise TypeError(f"once needs the body's return type at run time, at module level: {error}") from None
        codec = _codecs_by_function[function] = _codec_of_type(result_type)
    return codec

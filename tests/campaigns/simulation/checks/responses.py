"""Checks exactly-once semantics, using the responses to each committed entry when it is first applied.

A request is identified by (session, seq), and retries may put it in the log several times. It must execute at most
once, and every duplicate must get the same response. The exceptions are `stale_sequence`, once the client has
acknowledged the response, and `session_expired`. An expired session must stay expired.

A second execution is detectable because a mutation's result contains its revision.
"""

from __future__ import annotations

from msgspec import Raw

from kvstore.protocol import codec
from kvstore.protocol.model import CloseSession, ErrorResult, KeepSession
from tests.campaigns.simulation.checks.ledger import InvariantViolation, short_repr

# Requests that renew or close a session. Their seq is ignored.
_SESSION_REQUESTS = frozenset({KeepSession, CloseSession})


class ExactlyOnceCheck:
    def __init__(self) -> None:
        self._executed_requests: dict[tuple[int, int], tuple[int, bytes]] = {}  # (session, seq) -> (index, response)
        # A request may be rejected as `overloaded` before or after its acknowledgement is processed, so these two are
        # lower and upper bounds on the session's actual value.
        self._acked_below: dict[int, int] = {}
        self._sent_acked_below: dict[int, int] = {}
        self._expired_at: dict[int, int] = {}  # session -> index of the first entry that returned `session_expired`

    def on_applied(self, index: int, payload: bytes, responses: list[bytes]) -> None:
        """Check a DATA entry that was applied for the first time. `payload` excludes the kind byte."""
        items = codec.decode_batch(payload).items
        if len(items) != len(responses):
            raise InvariantViolation(
                "exactly once", f"entry {index} has {len(items)} requests but {len(responses)} responses", index
            )
        for item, response in zip(items, responses, strict=True):
            if item.session:
                self._check_item(index, item, response)

    def _check_item(self, index: int, item: codec.BatchItem, response: bytes) -> None:
        session = item.session
        seq = item.seq
        error_code = _error_code(response) if codec.is_error_result(Raw(response)) else ""
        if error_code == "unauthenticated":
            return  # the access key was rejected before the session was consulted
        if error_code == "session_expired":
            self._expired_at.setdefault(session, index)
            return
        sent_acked_below = self._sent_acked_below[session] = max(
            self._sent_acked_below.get(session, 1), item.acked_below
        )
        if error_code == "overloaded":
            return
        if session in self._expired_at:
            message = f"session {session} expired at entry {self._expired_at[session]}, but is alive again at {index}"
            raise InvariantViolation("exactly once", message, self._expired_at[session], index)
        acked_below = self._acked_below.get(session, 1)
        if item.acked_below > acked_below:
            self._acked_below[session] = acked_below = item.acked_below
        if type(item.request) in _SESSION_REQUESTS or seq < 1:
            return
        first_execution = self._executed_requests.get((session, seq))
        if error_code == "stale_sequence":
            if seq >= sent_acked_below:
                raise InvariantViolation(
                    "exactly once", f"entry {index} rejects request {seq} of session {session} as stale", index
                )
            self._acked_below[session] = max(acked_below, seq + 1)
        elif seq < acked_below:
            message = (
                f"entry {index} executes request {seq} of session {session} again, although all requests "
                f"below {acked_below} are acknowledged"
            )
            raise InvariantViolation("exactly once", f"{message}: {short_repr(response)}", index)
        elif first_execution is not None:
            if first_execution[1] != response:
                message = (
                    f"request {seq} of session {session} got {short_repr(first_execution[1])} "
                    f"from entry {first_execution[0]} and {short_repr(response)} from entry {index}"
                )
                raise InvariantViolation("exactly once", message, first_execution[0], index)
        elif error_code != "session_full":
            self._executed_requests[session, seq] = (index, response)


def _error_code(response: bytes) -> str:
    result = codec.decode_result(response)
    assert isinstance(result, ErrorResult)
    return result.code

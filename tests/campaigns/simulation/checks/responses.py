"""Checks "exactly once": the responses that each request of each session got in the whole run.

Each committed entry is checked once, when the first node applies it. (Another check compares the results of the
replicas.) A request is identified by (session, seq). The log may hold it several times, because clients send requests
again. It must execute at most once. Every later copy must get the same response. There are two exceptions:
`stale_sequence` after the client has acknowledged the response, and `session_expired` after the session has ended. An
expired session must not come back. A second execution would be visible, because the result of a mutation contains the
revision that it made.
"""

from __future__ import annotations

from kvstore.protocol import codec
from kvstore.protocol.model import CloseSession, ErrorResult, KeepSession
from tests.campaigns.simulation.checks.ledger import Broken, shortened

_ERROR_TAG = 127
# Requests that open or end a session. Their seq has no meaning.
_SESSION_REQUESTS = frozenset({KeepSession, CloseSession})


class Responses:
    def __init__(self) -> None:
        self._executed: dict[tuple[int, int], tuple[int, bytes]] = {}  # (session, seq) -> (index, response)
        # An `overloaded` request is refused either before or after its session takes its acknowledgement. The session's
        # own value therefore lies between these two.
        self._acked_below: dict[int, int] = {}
        self._sent_acked_below: dict[int, int] = {}
        self._gone: dict[int, int] = {}  # session -> index of the first entry that returned `session_expired`

    def applied(self, index: int, payload: bytes, responses: list[bytes]) -> None:
        """Check a DATA entry that was applied for the first time. `payload` lacks the byte for
        the kind. O(requests)."""
        items = codec.decode_batch(payload).items
        if len(items) != len(responses):
            raise Broken(
                "exactly once", f"entry {index} holds {len(items)} requests and got {len(responses)} responses", index
            )
        for item, response in zip(items, responses, strict=True):
            if item.session:
                self._item(index, item, response)

    def _item(self, index: int, item: codec.BatchItem, response: bytes) -> None:
        session, seq = item.session, item.seq
        refusal = _refusal(response) if response[1] == _ERROR_TAG else ""
        if refusal == "unauthenticated":
            return  # its access key has ended, so nobody looked at the session
        if refusal == "session_expired":
            self._gone.setdefault(session, index)
            return
        sent = self._sent_acked_below[session] = max(self._sent_acked_below.get(session, 1), item.acked_below)
        if refusal == "overloaded":
            return
        if session in self._gone:
            message = f"session {session} had expired at entry {self._gone[session]}, and is alive again at {index}"
            raise Broken("exactly once", message, self._gone[session], index)
        acked = self._acked_below.get(session, 1)
        if item.acked_below > acked:
            self._acked_below[session] = acked = item.acked_below
        if type(item.request) in _SESSION_REQUESTS or seq < 1:
            return
        known = self._executed.get((session, seq))
        if refusal == "stale_sequence":
            if seq >= sent:
                raise Broken(
                    "exactly once", f"entry {index} refuses request {seq} of session {session} as stale", index
                )
            self._acked_below[session] = max(acked, seq + 1)
        elif seq < acked:
            message = (
                f"entry {index} executes request {seq} of session {session} again, though all "
                f"below {acked} are acknowledged"
            )
            raise Broken("exactly once", f"{message}: {shortened(response)}", index)
        elif known is not None:
            if known[1] != response:
                message = (
                    f"request {seq} of session {session} got {shortened(known[1])} by entry {known[0]} and "
                    f"{shortened(response)} by entry {index}"
                )
                raise Broken("exactly once", message, known[0], index)
        elif refusal != "session_full":
            self._executed[session, seq] = (index, response)


def _refusal(response: bytes) -> str:
    result = codec.decode_result(response)
    assert isinstance(result, ErrorResult)
    return result.code

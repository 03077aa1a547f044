"""The requests with which gateways let one of them run their scripts. `gateway/delegation.py` says why and how.

They travel to the leader in a `Read` frame, and never reach the log. A node that does not know them refuses them with
`invalid_request`.
"""

from __future__ import annotations

from typing import Annotated, Union

import msgspec
from msgspec import Meta, Raw, Struct

from kvstore.protocol.errors import Refused
from kvstore.protocol.keys import KEY_BYTES_MAX

# The texts of the scripts of a job queue fit into this, and several such requests into a result.
SCRIPTS_BYTES_MAX = 384 * 1024
# Such a request takes memory of the leader while it waits.
WAIT_MS_MAX = 2_000

_WaitMs = Annotated[int, Meta(ge=0, le=WAIT_MS_MAX)]


class Delegate(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=73):
    """Pass `scripts` on to the executor of this access key. The leader does not look into them.

    The answer is a `RangeResult` with the record `receipt`. It comes when this record no longer has the mod revision
    `revision`, when there is no executor, or after `wait_ms`.
    """

    receipt: Annotated[bytes, Meta(max_length=KEY_BYTES_MAX)]
    revision: int
    scripts: Annotated[bytes, Meta(max_length=SCRIPTS_BYTES_MAX)]
    wait_ms: _WaitMs


class Execute(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=74):
    """Be the executor of this access key, unless it has another one. `number` names the gateway.

    The answer is a `CommandsResult`. Its `revision` is 1 if the gateway is the executor, and otherwise 0. Its `answers`
    are encoded `Delegate` requests. It comes when there are some. After `wait_ms`, it comes without any, and the
    gateway is no longer the executor.
    """

    number: int
    wait_ms: _WaitMs


DelegationRequest = Union[Delegate, Execute]

_TAGS = (bytes([73]), bytes([74]))
_decoder: msgspec.msgpack.Decoder[DelegationRequest] = msgspec.msgpack.Decoder(DelegationRequest)


def is_delegation(request: Raw) -> bool:
    """Return True if an encoded request is a `DelegationRequest`. Looks only at its tag."""
    return memoryview(request)[1:2] in _TAGS


def decode_delegation(request: Raw | bytes) -> DelegationRequest:
    """Return the request. Raises `Refused(invalid_request)`."""
    try:
        return _decoder.decode(request)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise Refused(f"not a valid request to delegate scripts: {error}") from None

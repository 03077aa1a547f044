"""TLS for every connection of a node or a client. It stands between the TCP transport and the protocol.

`listen` and `connect` do the same as those of `Network`, and encrypt if the node has certificates. `TlsStream` is one
encrypted connection. To the protocol above it is a transport.

The TLS transports of asyncio and uvloop would not do:

- The limits for peers and clients that do not read rest on `get_write_buffer_size`. Theirs leaves out the bytes that
  wait in the TCP transport, which may be megabytes.
- If a handshake fails, theirs close the connection without the alert. So the other side never learns the reason.
- A listener has to see whether a connection uses TLS at all: to say what is wrong, and to accept both for a while.
- They take several times as long for small messages.

Rules

- A handshake takes at most `HANDSHAKE_S`. Each listener has a limit on handshakes under way. At the limit, a new one
  replaces the oldest of the host that has most of them.
- The protocol of a connection is made when the handshake is complete. It never sees a connection that was refused.
- The certificate of the other side must be for the right purpose. The connection is closed when it is no longer trusted
  (`trust.py`).
- If a connection is refused, the other side is told why before it is closed.
"""

from __future__ import annotations

import asyncio
import ssl
import time
from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import suppress
from itertools import islice
from typing import Any, NamedTuple, TypeVar, cast

from kvstore.protocol.errors import KvError, Refused, Unavailable
from kvstore.system.timing.countdown import Cancellable, Countdown
from kvstore.system.tls.certificates import CertificateFiles, Kept, NodeContexts, time_of
from kvstore.system.tls.trust import Trust
from kvstore.system.tls.x509 import Certificate, Purpose, shown_by

# A handshake takes two round trips and a millisecond of work. But hundreds of clients may come at the same moment.
HANDSHAKE_S = 5.0
# No record of TLS is larger. So one `read` returns the whole record, and nothing stays behind in OpenSSL.
_RECORD_BYTES = 16 * 1024
# The first byte of a connection: a handshake. A server's response may also be an alert.
_HANDSHAKE, _ALERT = 0x16, 0x15

Above = asyncio.Protocol | asyncio.BufferedProtocol
Factory = Callable[[], Above]
# Called once: with None when the protocol gets its connection, or with the reason when there will be none.
Ended = Callable[[KvError | None], None]
Refusal = Callable[[str, KvError], None]
Room = Callable[[], int]
_T = TypeVar("_T")


def oldest_of_busiest_host(waiting: Mapping[_T, str]) -> _T:
    """Return the connection that makes room for a new one. `waiting` has the `host:port` of each, oldest first.

    So a host that opens connections without end pushes out only its own.
    """
    hosts = {connection: address.rpartition(":")[0] for connection, address in waiting.items()}
    counts = Counter(hosts.values())
    return max(hosts, key=lambda connection: counts[hosts[connection]])


class Check(NamedTuple):
    """Judges the certificate of the other side, if it shows one. It must be for `purpose` (None: for any).
    `tell(error)` returns the bytes that say why it is refused."""

    trust: Trust
    purpose: Purpose | None
    tell: Callable[[KvError], bytes] | None = None


def _receiver(protocol: Above) -> Callable[[bytes], None]:
    """Return the function that gives received bytes to a protocol."""
    if not isinstance(protocol, asyncio.BufferedProtocol):
        return protocol.data_received

    def fill_buffers(data: bytes) -> None:
        rest = memoryview(data)
        while rest:
            buffer = memoryview(protocol.get_buffer(len(rest)))
            if not buffer:
                raise RuntimeError("get_buffer() returned an empty buffer")
            count = min(len(buffer), len(rest))
            buffer[:count] = rest[:count]
            protocol.buffer_updated(count)
            rest = rest[count:]

    return fill_buffers


class TlsStream(asyncio.Transport, asyncio.Protocol):
    """One encrypted connection: a protocol for the TCP transport below, and a transport for the protocol above.

    It keeps the contract of asyncio's transports. As with asyncio's own TLS, neither side can close only its half of
    the connection.
    """

    def __init__(
        self,
        context: ssl.SSLContext,
        files: CertificateFiles,
        factory: Factory,
        ended: Ended,
        call_later: Callable[..., Cancellable],
        *,
        host: str | None = None,
        is_acceptor: bool = False,
        plain_response: bytes | None = b"",
        check: Check | None = None,
    ) -> None:
        """`factory` makes the protocol above. `host` is the name that the other side's certificate must have; None if
        the protocol checks the names itself.

        An acceptor gets `plain_response` for those who do not use TLS. If it is None, they are welcome: the protocol
        above then gets the TCP transport itself.
        """
        super().__init__()
        self._files = files
        self._factory = factory
        self._ended = ended
        self._host = host
        self._is_acceptor = is_acceptor
        self._plain_response = plain_response
        self._check = check
        self._certificate: Certificate | None = None  # of the other side, once it is believed
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_side=is_acceptor, server_hostname=host)
        self._call_later = call_later
        self._deadline = Countdown(call_later)
        self._below: asyncio.Transport
        self._is_connected = False  # true once there is a transport below
        self._above: Above | None = None
        self._deliver: Callable[[bytes], None]  # gives bytes to the protocol above
        self._is_paused = False  # the protocol above wants no bytes now
        self._is_first = True  # until the other side has sent something
        self._error: KvError | None = None  # why the connection ends
        self.peer = ""

    # --- the TCP transport calls these --------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._below = cast(asyncio.Transport, transport)  # uvloop's transport does not inherit from it
        self._is_connected = True
        if self._error is not None:  # refused before the loop had called this
            self._below.abort()
            return
        address = transport.get_extra_info("peername")
        self.peer = f"{address[0]}:{address[1]}" if address else ""
        self._deadline.start(
            HANDSHAKE_S, self.refuse, Unavailable(f"no TLS handshake in {HANDSHAKE_S:g} s", code="timeout")
        )
        if not self._is_acceptor:
            self._shake_hands()

    def data_received(self, data: bytes) -> None:
        if self._above is not None:
            self._incoming.write(data)
            self._read()
            return
        if self._error is not None:
            return  # the other side has not read our response yet
        if self._is_first:
            self._is_first = False
            if data[0] != _HANDSHAKE and (self._is_acceptor or data[0] != _ALERT):
                self._meet_plain(data)
                return
        self._incoming.write(data)
        self._shake_hands()

    def eof_received(self) -> None:
        """The other side has closed its half. The TCP transport then closes the other half."""
        if self._above is not None:
            self._read()  # some bytes may still wait if the protocol has just resumed reading
            self._end()

    def connection_lost(self, exc: Exception | None) -> None:
        self._deadline.stop()
        if self._check is not None and self._certificate is not None:
            self._check.trust.remove(self, self._certificate)
        if self._above is not None:
            self._above.connection_lost(self._error or exc)
        else:
            why = f": {exc}" if exc else ""
            self._ended(self._error or Unavailable(f"the connection ended in the TLS handshake{why}", code="closed"))

    def pause_writing(self) -> None:
        if self._above is not None:
            self._above.pause_writing()

    def resume_writing(self) -> None:
        if self._above is not None:
            self._above.resume_writing()

    # --- the handshake ------------------------------------------------------------------------------------------------

    def _shake_hands(self) -> None:
        try:
            self._tls.do_handshake()
        except ssl.SSLWantReadError:
            self._send()
        except ssl.SSLError as error:
            self._send()  # the alert
            self._fail(why_failed(error, self._files, self._host))
        else:
            self._send()
            if self._check is not None and not self._believes(self._check):
                return
            self._deadline.stop()
            self._extra = {
                "certificate": self._certificate,
                "peercert": self._tls.getpeercert(),
                "cipher": self._tls.cipher(),
                "compression": self._tls.compression(),
                "ssl_object": self._tls,
                "sslcontext": self._tls.context,
            }
            above = self._factory()
            self.set_protocol(above)
            self._ended(None)
            above.connection_made(self)
            self._read()

    def _believes(self, check: Check) -> bool:
        """Judge the certificate of the other side. If it is refused, say why, and return False."""
        try:
            shown = shown_by(self._tls)
            error = None if shown is None else check.trust.why_refused(shown, check.purpose)
        except ValueError as damage:
            shown, error = None, Refused(f"the certificate is damaged: {damage}", code="certificate_untrusted")
        if error is not None:
            if check.tell is not None:
                self.write(check.tell(error))
            self._fail(error)
        elif shown is not None:
            self._certificate = shown
            check.trust.add(self, shown, self._call_later)
        return error is None

    def _meet_plain(self, data: bytes) -> None:
        """The other side does not use TLS."""
        if not self._is_acceptor:
            self._fail(
                Refused(
                    "this port does not use TLS: start its node with certificates (`kvstore serve --certs`), or "
                    "connect without a CA",
                    code="tls_not_offered",
                )
            )
        elif self._plain_response is not None:
            self._below.write(self._plain_response)
            self._fail(Refused("a connection without TLS came to a port that needs it", code="tls_required"))
        else:
            self._deadline.stop()
            protocol = self._factory()
            self._below.set_protocol(protocol)
            self._ended(None)
            protocol.connection_made(self._below)
            if not self._below.is_closing():
                _receiver(protocol)(data)

    def _fail(self, error: KvError) -> None:
        """End the connection. The other side has been told why."""
        self._error = error
        if self._is_acceptor and self._below.can_write_eof():
            # If we closed now, bytes that we have not read would destroy our response on its way. So the other side
            # closes, or the deadline does.
            self._below.write_eof()
        else:
            self._below.close()

    def refuse(self, error: KvError) -> None:
        """End the handshake, or the open connection, at once."""
        self._error = self._error or error
        if self._is_connected:
            self._below.abort()

    # --- the open connection ------------------------------------------------------------------------------------------

    def _read(self) -> None:
        """Give the protocol above everything that has arrived, unless it has paused."""
        if self._is_paused:
            return
        records, is_at_end = self._decrypt()
        if self._outgoing.pending:
            self._send()  # the other side may have asked for new keys
        if records and not self._below.is_closing():
            self._deliver(records[0] if len(records) == 1 else b"".join(records))
        if is_at_end:
            self._end()
            self.close()

    def decrypted(self, last: bytes) -> bytes:
        """Return what the protocol above has not got yet of a lost connection. `last` was still in the socket."""
        self._incoming.write(last)
        return b"".join(self._decrypt()[0])

    def _decrypt(self) -> tuple[list[bytes], bool]:
        """Return the records that are complete, and whether the other side has said goodbye after them."""
        incoming, read = self._incoming, self._tls.read
        records: list[bytes] = []
        is_at_end = False
        try:
            while incoming.pending:  # otherwise `read` would raise, which takes longer than to decrypt a record
                record = read(_RECORD_BYTES)
                if not record:
                    is_at_end = True
                    break
                records.append(record)
        except ssl.SSLWantReadError:
            pass  # the rest of this record has not arrived yet
        except ssl.SSLError as error:
            self._break(error)
        return records, is_at_end

    def _end(self) -> None:
        """Tell the protocol above that no more bytes will come."""
        if self._above is not None and not self._below.is_closing():
            self._above.eof_received()

    def _break(self, error: ssl.SSLError) -> None:
        """Close a connection whose bytes cannot be decrypted, or whose other side has refused our certificate: it may
        do that after the handshake is complete here."""
        self._error = why_failed(error, self._files, self._host)
        self._below.abort()

    def _send(self) -> None:
        if self._outgoing.pending and not self._below.is_closing():
            self._below.write(self._outgoing.read())

    # --- the protocol above calls these -------------------------------------------------------------------------------

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        """Give all further bytes and events to another protocol. Its `connection_made` is not called."""
        self._above = cast(Above, protocol)
        self._deliver = _receiver(self._above)

    def get_protocol(self) -> asyncio.BaseProtocol:
        assert self._above is not None, "the handshake is complete"
        return self._above

    def write(self, data: bytes | bytearray | memoryview) -> None:
        if not data or self._below.is_closing():
            return
        try:
            written = self._tls.write(data)
            if written < len(data):  # each call takes one record
                rest = memoryview(data)[written:]
                while rest:
                    rest = rest[self._tls.write(rest) :]
        except ssl.SSLError as error:
            self._break(error)
        else:
            self._below.write(self._outgoing.read())

    def get_write_buffer_size(self) -> int:
        return self._below.get_write_buffer_size()

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        self._below.set_write_buffer_limits(high, low)

    def get_write_buffer_limits(self) -> tuple[int, int]:
        return self._below.get_write_buffer_limits()

    def can_write_eof(self) -> bool:
        return False

    def is_reading(self) -> bool:
        return not self._is_paused and not self.is_closing()

    def pause_reading(self) -> None:
        self._is_paused = True
        self._below.pause_reading()

    def resume_reading(self) -> None:
        self._is_paused = False
        self._below.resume_reading()
        if self._incoming.pending:
            # Not at once: the protocol may call this before it is ready for bytes.
            self._call_later(0, self._read)

    @property
    def _sendfile_compatible(self) -> object:
        """`loop.sendfile` of asyncio asks for this. With this error, aiohttp sends the file in another way, as it does
        on uvloop."""
        raise NotImplementedError("an encrypted connection cannot send files by itself")

    def is_closing(self) -> bool:
        return self._below.is_closing()

    def close(self) -> None:
        if not self._below.is_closing():
            with suppress(ssl.SSLError):  # it raises because the other side has not said goodbye yet
                self._tls.unwrap()
            self._send()
            self._below.close()

    def abort(self) -> None:
        if self._above is not None:
            self._below.abort()
        else:
            self.refuse(Unavailable("closed by this side", code="closed"))

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        """Return what asyncio's own TLS transport returns: `peercert` is the certificate of the other side, if it has
        shown one. With a `Check`, `certificate` is the same as a `Certificate`."""
        return self._extra[name] if name in self._extra else self._below.get_extra_info(name, default)


# --- listeners --------------------------------------------------------------------------------------------------------


class Acceptor:
    """Accepts the connections of a listener with TLS, and limits the handshakes that are under way."""

    def __init__(
        self,
        context: Callable[[], ssl.SSLContext],
        files: CertificateFiles,
        factory: Factory,
        call_later: Callable[..., Cancellable],
        refused: Refusal,
        plain_response: bytes | None,
        room: Room,
        check: Check | None = None,
    ) -> None:
        """`context()` returns the newest context. `listen` explains `refused`, `plain_response` and `room`."""
        self._context = context
        self._files = files
        self._factory = factory
        self._call_later = call_later
        self._refused = refused
        self._plain_response = plain_response
        self._room = room
        self._check = check
        self._under_way: dict[TlsStream, None] = {}  # oldest first

    def accept(self) -> asyncio.Protocol:
        """Return the protocol of a new connection."""

        def ended(error: KvError | None) -> None:
            self._under_way.pop(stream, None)
            # Port scanners and health checks connect and go away again. Nobody has to do anything about that.
            if error is not None and error.code != "closed":
                self._refused(stream.peer, error)

        stream = TlsStream(
            self._context(),
            self._files,
            self._factory,
            ended,
            self._call_later,
            is_acceptor=True,
            plain_response=self._plain_response,
            check=self._check,
        )
        if len(self._under_way) >= self._room():
            # The oldest few are enough to choose from. A port for clients may have thousands.
            oldest = oldest_of_busiest_host({old: old.peer for old in islice(self._under_way, 64)})
            del self._under_way[oldest]
            oldest.refuse(Unavailable("too many connections are in their TLS handshake", code="overloaded"))
        self._under_way[stream] = None
        return stream

    def close(self) -> None:
        """End the handshakes that are under way."""
        for stream in tuple(self._under_way):
            stream.abort()


# --- for nodes --------------------------------------------------------------------------------------------------------


class Tls:
    """The certificates of a node. `accepts_plain` is true while connections without TLS are allowed as well."""

    def __init__(self, contexts: Kept[NodeContexts], files: CertificateFiles, *, accepts_plain: bool) -> None:
        self.contexts = contexts
        self.files = files
        self.accepts_plain = accepts_plain
        self.trust = Trust(lambda: contexts.get().authorities)


# --- why a handshake has failed: a code, the reason, and what to do ---------------------------------------------------
# If one side does not accept the certificate of the other, it finds the reason itself, and tells the other side with an
# *alert*. So both can say what is wrong.

_CLOCKS = "see that the clocks of both machines are right"

_EXPIRED = 10
_NO_CHAIN = (2, 18, 19, 20, 21)  # an issuer is unknown, or the chain ends with a root that is not trusted
# OpenSSL's number of a reason (X509_V_ERR_…) -> code, and text about the other side's certificate.
_THEIRS = {
    9: ("certificate_not_valid_yet", f"is not valid yet, or a CA above it is not: {_CLOCKS}"),
    _EXPIRED: (
        "certificate_expired",
        f"has expired, or a CA above it has: `kvstore certs show` there says which to renew. If none has, {_CLOCKS}",
    ),
    26: (
        "certificate_wrong_purpose",
        "is not meant for this use: nodes need one from `kvstore certs node`, clients one from `kvstore certs client`",
    ),
}
_NAME_MISMATCHES = (62, 64)  # a host name, an IP address

# The end of an alert's name -> code, and text about our certificate. An alert has fewer reasons than the table above.
_OURS = {
    "CERTIFICATE_EXPIRED": (
        "certificate_expired",
        f"has expired, or a CA above it has: `kvstore certs show` says which to renew. If none has, {_CLOCKS}",
    ),
    "UNKNOWN_CA": (
        "certificate_untrusted",
        "has no valid chain to a CA that it trusts: compare the ca.pem of both sides, and put intermediate CAs after "
        "the certificate",
    ),
    "BAD_CERTIFICATE": (
        "certificate_refused",
        f"is not valid yet, or does not have the name that it wants: {_CLOCKS}, and look at `kvstore certs show`",
    ),
    "UNSUPPORTED_CERTIFICATE": (
        "certificate_wrong_purpose",
        "is not meant for this use: nodes need one from `kvstore certs node`, clients one from `kvstore certs client`",
    ),
}


def why_failed(error: ssl.SSLError, files: CertificateFiles, host: str | None) -> Refused:
    """Return the error for a failed handshake. `host` is the name that this side wanted to see, if any."""
    if isinstance(error, ssl.SSLCertVerificationError):
        if error.verify_code in _NAME_MISMATCHES:
            return Refused(
                f"the certificate of the other side does not name {host}: give its node a new one that has it "
                f"(`kvstore certs node NAME --address {host}`), or, if a tunnel or a load balancer "
                "leads to it, add server_name=kvstore to the URL",
                code="certificate_mismatch",
            )
        if error.verify_code == _EXPIRED and _has_only_old_authorities(files.ca):
            return Refused(
                f"the CA in {files.ca} has expired, and so has all that it signed: renew it with `kvstore certs init` "
                f"or where it was issued, and copy ca.pem to every node and client. If it is still valid, {_CLOCKS}",
                code="certificate_expired",
            )
        if error.verify_code in _NO_CHAIN:
            other = (
                f"has no chain to a CA in {files.ca} ({error.verify_message}): use the ca.pem that belongs to it, or "
                "put its intermediate CAs after it in its file"
            )
        else:
            other = f"is refused, or a CA above it is ({error.verify_message}): have it issued again"
        code, text = _THEIRS.get(error.verify_code, ("certificate_untrusted", other))
        return Refused(f"the certificate of the other side {text}", code=code)
    reason = error.reason or "the connection broke"
    alert = reason.partition("ALERT_")[2]
    if alert in _OURS:
        code, text = _OURS[alert]
        return Refused(f"the other side says that our certificate {files.certificate} {text}", code=code)
    if alert == "CERTIFICATE_REQUIRED":
        return Refused(
            "the other side wants a certificate: `kvstore certs client NAME` makes one", code="certificate_missing"
        )
    return Refused(
        f"no TLS connection ({reason.replace('_', ' ').lower()}): the store needs TLS 1.3, and https at least 1.2",
        code="tls_failed",
    )


def _has_only_old_authorities(path: str) -> bool:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    try:
        context.load_verify_locations(path)
        return all(time_of(ca, "notAfter") < time.time() for ca in context.get_ca_certs())
    except (OSError, ValueError):  # somebody is replacing the file, or it is damaged
        return False

"""The TLS layer between a TCP transport and the application protocol, for both nodes and clients.

We do not use the TLS transports of asyncio or uvloop, for these reasons:

- Our limits on slow readers rely on `get_write_buffer_size`. Theirs omits the bytes buffered in the TCP transport,
  which may be megabytes.
- They close a failed handshake without sending the alert, so the peer never learns the reason.
- A listener must detect plaintext connections, to return a helpful error or to accept both kinds during a migration.
- They are several times slower for small messages.

This layer guarantees the following:

- A handshake times out after `HANDSHAKE_TIMEOUT_S`. Each listener limits concurrent handshakes, and at the limit evicts
  the oldest one from the busiest host.
- The application protocol is created after the handshake, so it never sees a rejected connection.
- The peer's certificate must have the right purpose, and the connection is closed if the certificate ceases to be
  trusted (`trust.py`).
- A rejected peer is sent the reason before the connection closes.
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
from kvstore.system.tls.certificates import CertificateFiles, NodeContexts, Reloader, certificate_time
from kvstore.system.tls.trust import Trust
from kvstore.system.tls.x509 import Certificate, Purpose, verified_certificate

# A handshake takes two round trips and a millisecond of CPU, but hundreds of clients may connect simultaneously.
HANDSHAKE_TIMEOUT_S = 5.0
# The maximum TLS record size, so that one `read` returns a whole record and leaves nothing buffered in OpenSSL.
_RECORD_BYTES = 16 * 1024
# Record types. A TLS connection starts with a handshake record, although a server may also respond with an alert.
_HANDSHAKE = 0x16
_ALERT = 0x15

AppProtocol = asyncio.Protocol | asyncio.BufferedProtocol
Factory = Callable[[], AppProtocol]
# Called exactly once, with None when the connection is established or with the error if it fails.
HandshakeCallback = Callable[[KvError | None], None]
RejectionCallback = Callable[[str, KvError], None]
HandshakeLimit = Callable[[], int]
_T = TypeVar("_T")


def oldest_of_busiest_host(waiting: Mapping[_T, str]) -> _T:
    """Return the connection to evict, chosen so that a flooding host displaces only its own connections.

    `waiting` maps connections to their `host:port`, oldest first.
    """
    hosts = {connection: address.rpartition(":")[0] for connection, address in waiting.items()}
    counts = Counter(hosts.values())
    return max(hosts, key=lambda connection: counts[hosts[connection]])


class PeerCheck(NamedTuple):
    """How to validate the peer's certificate, if it presents one.

    The certificate must be for `purpose`, unless that is None. `encode_error(error)` returns the bytes to send to a
    rejected peer.
    """

    trust: Trust
    purpose: Purpose | None
    encode_error: Callable[[KvError], bytes] | None = None


def _receiver(protocol: AppProtocol) -> Callable[[bytes], None]:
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
    """An encrypted connection, acting as the TCP transport's protocol and as the application protocol's transport.

    It follows asyncio's transport contract. Like asyncio's own TLS, it does not support half-closed connections.
    """

    def __init__(
        self,
        context: ssl.SSLContext,
        files: CertificateFiles,
        factory: Factory,
        on_handshake: HandshakeCallback,
        call_later: Callable[..., Cancellable],
        *,
        host: str | None = None,
        is_acceptor: bool = False,
        plain_response: bytes | None = b"",
        check: PeerCheck | None = None,
    ) -> None:
        """`factory` creates the application protocol.

        `host` is the name required in the peer's certificate, or None if the protocol checks names itself. An acceptor
        sends `plain_response` to plaintext clients. If that is None, it accepts them and attaches the application
        protocol directly to the TCP transport.
        """
        super().__init__()
        self._files = files
        self._factory = factory
        self._on_handshake = on_handshake
        self._host = host
        self._is_acceptor = is_acceptor
        self._plain_response = plain_response
        self._check = check
        self._certificate: Certificate | None = None  # the peer's, once verified
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_side=is_acceptor, server_hostname=host)
        self._call_later = call_later
        self._deadline = Countdown(call_later)
        self._transport: asyncio.Transport
        self._is_connected = False  # whether `_transport` is set
        self._app_protocol: AppProtocol | None = None
        self._deliver: Callable[[bytes], None]  # passes bytes to the application protocol
        self._is_paused = False  # whether the application protocol has paused reading
        self._awaiting_first_byte = True
        self._error: KvError | None = None  # why the connection is closing
        self.peer = ""

    # --- called by the TCP transport ----------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)  # uvloop's transport does not inherit from it
        self._is_connected = True
        if self._error is not None:  # rejected before the loop called this method
            self._transport.abort()
            return
        address = transport.get_extra_info("peername")
        self.peer = f"{address[0]}:{address[1]}" if address else ""
        self._deadline.start(
            HANDSHAKE_TIMEOUT_S,
            self.reject,
            Unavailable(f"TLS handshake timed out after {HANDSHAKE_TIMEOUT_S:g} s", code="timeout"),
        )
        if not self._is_acceptor:
            self._do_handshake()

    def data_received(self, data: bytes) -> None:
        if self._app_protocol is not None:
            self._incoming.write(data)
            self._read()
            return
        if self._error is not None:
            return  # already rejected; waiting for the peer to read our response
        if self._awaiting_first_byte:
            self._awaiting_first_byte = False
            if data[0] != _HANDSHAKE and (self._is_acceptor or data[0] != _ALERT):
                self._handle_plaintext(data)
                return
        self._incoming.write(data)
        self._do_handshake()

    def eof_received(self) -> None:
        """Forward the peer's EOF. The TCP transport then closes the connection."""
        if self._app_protocol is not None:
            self._read()  # data may still be buffered if the protocol has only just resumed reading
            self._deliver_eof()

    def connection_lost(self, exc: Exception | None) -> None:
        self._deadline.stop()
        if self._check is not None and self._certificate is not None:
            self._check.trust.remove(self, self._certificate)
        if self._app_protocol is not None:
            self._app_protocol.connection_lost(self._error or exc)
        else:
            detail = f": {exc}" if exc else ""
            self._on_handshake(
                self._error or Unavailable(f"the connection closed during the TLS handshake{detail}", code="closed")
            )

    def pause_writing(self) -> None:
        if self._app_protocol is not None:
            self._app_protocol.pause_writing()

    def resume_writing(self) -> None:
        if self._app_protocol is not None:
            self._app_protocol.resume_writing()

    # --- handshake ----------------------------------------------------------------------------------------------------

    def _do_handshake(self) -> None:
        try:
            self._tls.do_handshake()
        except ssl.SSLWantReadError:
            self._send()
        except ssl.SSLError as error:
            self._send()  # send the alert
            self._fail(handshake_error(error, self._files, self._host))
        else:
            self._send()
            if self._check is not None and not self._verify_peer(self._check):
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
            protocol = self._factory()
            self.set_protocol(protocol)
            self._on_handshake(None)
            protocol.connection_made(self)
            self._read()

    def _verify_peer(self, check: PeerCheck) -> bool:
        """Validate the peer's certificate. If it is rejected, fail the connection and return False."""
        try:
            certificate = verified_certificate(self._tls)
            error = None if certificate is None else check.trust.validation_error(certificate, check.purpose)
        except ValueError as parse_error:
            certificate = None
            error = Refused(f"the certificate is damaged: {parse_error}", code="certificate_untrusted")
        if error is not None:
            if check.encode_error is not None:
                self.write(check.encode_error(error))
            self._fail(error)
        elif certificate is not None:
            self._certificate = certificate
            check.trust.add(self, certificate, self._call_later)
        return error is None

    def _handle_plaintext(self, data: bytes) -> None:
        if not self._is_acceptor:
            self._fail(
                Refused(
                    "this port does not use TLS: start its node with certificates (`kvstore serve --certs`), or "
                    "connect without a CA",
                    code="tls_not_offered",
                )
            )
        elif self._plain_response is not None:
            self._transport.write(self._plain_response)
            self._fail(Refused("received a plaintext connection on a port that requires TLS", code="tls_required"))
        else:
            self._deadline.stop()
            protocol = self._factory()
            self._transport.set_protocol(protocol)
            self._on_handshake(None)
            protocol.connection_made(self._transport)
            if not self._transport.is_closing():
                _receiver(protocol)(data)

    def _fail(self, error: KvError) -> None:
        """Close the connection gracefully, so that the peer receives any error already sent."""
        self._error = error
        if self._is_acceptor and self._transport.can_write_eof():
            # Closing with unread input would reset the connection and could discard our response. Wait for the peer to
            # close, or for the deadline.
            self._transport.write_eof()
        else:
            self._transport.close()

    def reject(self, error: KvError) -> None:
        """Abort the handshake or the established connection."""
        self._error = self._error or error
        if self._is_connected:
            self._transport.abort()

    # --- established connection ---------------------------------------------------------------------------------------

    def _read(self) -> None:
        """Decrypt and deliver all received data, unless reading is paused."""
        if self._is_paused:
            return
        records, at_eof = self._decrypt()
        if self._outgoing.pending:
            self._send()  # the peer may have requested a key update
        if records and not self._transport.is_closing():
            self._deliver(records[0] if len(records) == 1 else b"".join(records))
        if at_eof:
            self._deliver_eof()
            self.close()

    def decrypt_remaining(self, unread: bytes) -> bytes:
        """Return the undelivered plaintext of a lost connection. `unread` is the ciphertext left in its socket."""
        self._incoming.write(unread)
        return b"".join(self._decrypt()[0])

    def _decrypt(self) -> tuple[list[bytes], bool]:
        """Return the complete records, and whether the peer sent close_notify after them."""
        incoming = self._incoming
        read = self._tls.read
        records: list[bytes] = []
        at_eof = False
        try:
            while incoming.pending:  # avoid making `read` raise, which costs more than decrypting a record
                record = read(_RECORD_BYTES)
                if not record:
                    at_eof = True
                    break
                records.append(record)
        except ssl.SSLWantReadError:
            pass  # the rest of this record has not arrived yet
        except ssl.SSLError as error:
            self._fatal_error(error)
        return records, at_eof

    def _deliver_eof(self) -> None:
        if self._app_protocol is not None and not self._transport.is_closing():
            self._app_protocol.eof_received()

    def _fatal_error(self, error: ssl.SSLError) -> None:
        """Abort after a TLS error. The peer may reject our certificate even after our side of the handshake ends."""
        self._error = handshake_error(error, self._files, self._host)
        self._transport.abort()

    def _send(self) -> None:
        if self._outgoing.pending and not self._transport.is_closing():
            self._transport.write(self._outgoing.read())

    # --- called by the application protocol ---------------------------------------------------------------------------

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        """Switch to another application protocol, without calling its `connection_made`."""
        self._app_protocol = cast(AppProtocol, protocol)
        self._deliver = _receiver(self._app_protocol)

    def get_protocol(self) -> asyncio.BaseProtocol:
        assert self._app_protocol is not None, "the handshake is not complete"
        return self._app_protocol

    def write(self, data: bytes | bytearray | memoryview) -> None:
        if not data or self._transport.is_closing():
            return
        try:
            written = self._tls.write(data)
            if written < len(data):  # each call writes one record
                rest = memoryview(data)[written:]
                while rest:
                    rest = rest[self._tls.write(rest) :]
        except ssl.SSLError as error:
            self._fatal_error(error)
        else:
            self._transport.write(self._outgoing.read())

    def get_write_buffer_size(self) -> int:
        return self._transport.get_write_buffer_size()

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        self._transport.set_write_buffer_limits(high, low)

    def get_write_buffer_limits(self) -> tuple[int, int]:
        return self._transport.get_write_buffer_limits()

    def can_write_eof(self) -> bool:
        return False

    def is_reading(self) -> bool:
        return not self._is_paused and not self.is_closing()

    def pause_reading(self) -> None:
        self._is_paused = True
        self._transport.pause_reading()

    def resume_reading(self) -> None:
        self._is_paused = False
        self._transport.resume_reading()
        if self._incoming.pending:
            # Defer delivery, because the protocol may call this before it is ready for data.
            self._call_later(0, self._read)

    @property
    def _sendfile_compatible(self) -> object:
        """Make asyncio's `loop.sendfile` raise, so that aiohttp uses its fallback, as it does on uvloop."""
        raise NotImplementedError("sendfile is not supported on an encrypted connection")

    def is_closing(self) -> bool:
        return self._transport.is_closing()

    def close(self) -> None:
        if not self._transport.is_closing():
            with suppress(ssl.SSLError):  # raised because the peer has not sent close_notify yet
                self._tls.unwrap()
            self._send()
            self._transport.close()

    def abort(self) -> None:
        if self._app_protocol is not None:
            self._transport.abort()
        else:
            self.reject(Unavailable("closed locally", code="closed"))

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        """Return the same information as asyncio's TLS transport, plus the `certificate` from a `PeerCheck`."""
        return self._extra[name] if name in self._extra else self._transport.get_extra_info(name, default)


class Acceptor:
    """Accepts a listener's TLS connections, and limits concurrent handshakes."""

    def __init__(
        self,
        context: Callable[[], ssl.SSLContext],
        files: CertificateFiles,
        factory: Factory,
        call_later: Callable[..., Cancellable],
        on_rejected: RejectionCallback,
        plain_response: bytes | None,
        handshake_limit: HandshakeLimit,
        check: PeerCheck | None = None,
    ) -> None:
        """`context()` returns the current TLS context. See `env.listen` for the other parameters."""
        self._context = context
        self._files = files
        self._factory = factory
        self._call_later = call_later
        self._on_rejected = on_rejected
        self._plain_response = plain_response
        self._handshake_limit = handshake_limit
        self._check = check
        self._handshakes: dict[TlsStream, None] = {}  # oldest first

    def accept(self) -> asyncio.Protocol:

        def on_handshake(error: KvError | None) -> None:
            self._handshakes.pop(stream, None)
            # Do not report port scanners and health checks that just connect and disconnect.
            if error is not None and error.code != "closed":
                self._on_rejected(stream.peer, error)

        stream = TlsStream(
            self._context(),
            self._files,
            self._factory,
            on_handshake,
            self._call_later,
            is_acceptor=True,
            plain_response=self._plain_response,
            check=self._check,
        )
        if len(self._handshakes) >= self._handshake_limit():
            # A client port may have thousands of handshakes, so consider only the oldest few.
            oldest = oldest_of_busiest_host({old: old.peer for old in islice(self._handshakes, 64)})
            del self._handshakes[oldest]
            oldest.reject(Unavailable("too many concurrent TLS handshakes", code="overloaded"))
        self._handshakes[stream] = None
        return stream

    def close(self) -> None:
        for stream in tuple(self._handshakes):
            stream.abort()


class Tls:
    """A node's TLS configuration. With `accepts_plain`, plaintext connections are allowed too."""

    def __init__(self, contexts: Reloader[NodeContexts], files: CertificateFiles, *, accepts_plain: bool) -> None:
        self.contexts = contexts
        self.files = files
        self.accepts_plain = accepts_plain
        self.trust = Trust(lambda: contexts.get().authorities)


# --- handshake errors -------------------------------------------------------------------------------------------------
# The side that rejects a certificate gets the reason from OpenSSL and sends the peer a TLS alert, so both sides can
# report the problem.

_CLOCK_ADVICE = "check the clocks of both machines"

_EXPIRED_CODE = 10
_NO_CHAIN_CODES = (2, 18, 19, 20, 21)  # unknown issuer or untrusted root
# OpenSSL verification error (X509_V_ERR_…) -> (error code, message about the peer's certificate)
_VERIFY_ERRORS = {
    9: ("certificate_not_valid_yet", f"or one of its CAs is not valid yet: {_CLOCK_ADVICE}"),
    _EXPIRED_CODE: (
        "certificate_expired",
        "or one of its CAs has expired: run `kvstore certs show` on the peer to see which. If all are valid, "
        f"{_CLOCK_ADVICE}",
    ),
    26: (
        "certificate_wrong_purpose",
        "has the wrong key usage: use `kvstore certs node` for nodes, and `kvstore certs client` for clients",
    ),
}
_NAME_MISMATCHES = (62, 64)  # host name, IP address

# Alert name suffix -> (error code, message about our certificate). Alerts are less specific than verification errors.
_ALERT_ERRORS = {
    "CERTIFICATE_EXPIRED": (
        "certificate_expired",
        f"or one of its CAs has expired: run `kvstore certs show` to see which. If all are valid, {_CLOCK_ADVICE}",
    ),
    "UNKNOWN_CA": (
        "certificate_untrusted",
        "is not signed by a trusted CA: compare the ca.pem of both sides, and put intermediate CAs after the "
        "certificate",
    ),
    "BAD_CERTIFICATE": (
        "certificate_refused",
        f"is not valid yet, or does not contain the expected name: {_CLOCK_ADVICE}, and run `kvstore certs show`",
    ),
    "UNSUPPORTED_CERTIFICATE": (
        "certificate_wrong_purpose",
        "has the wrong key usage: use `kvstore certs node` for nodes, and `kvstore certs client` for clients",
    ),
}


def handshake_error(error: ssl.SSLError, files: CertificateFiles, host: str | None) -> Refused:
    """Return the error for a failed handshake. `host` is the name expected in the peer's certificate, if any."""
    if isinstance(error, ssl.SSLCertVerificationError):
        if error.verify_code in _NAME_MISMATCHES:
            return Refused(
                f"the peer's certificate is not valid for {host}: reissue it with `kvstore certs node NAME --address "
                f"{host}`, or add server_name=kvstore to the URL if you connect through a tunnel or load balancer",
                code="certificate_mismatch",
            )
        if error.verify_code == _EXPIRED_CODE and _all_authorities_expired(files.ca):
            return Refused(
                f"the CA in {files.ca} has expired, which invalidates everything it signed: renew it with `kvstore "
                "certs init` or with its issuer, and copy ca.pem to every node and client. If it is still valid, "
                f"{_CLOCK_ADVICE}",
                code="certificate_expired",
            )
        if error.verify_code in _NO_CHAIN_CODES:
            fallback = (
                f"is not signed by a CA in {files.ca} ({error.verify_message}): use the matching ca.pem, or append "
                "the intermediate CAs to the certificate file"
            )
        else:
            fallback = f"or one of its CAs was rejected ({error.verify_message}): have it reissued"
        code, text = _VERIFY_ERRORS.get(error.verify_code, ("certificate_untrusted", fallback))
        return Refused(f"the peer's certificate {text}", code=code)
    reason = error.reason or "the connection broke"
    alert = reason.partition("ALERT_")[2]
    if alert in _ALERT_ERRORS:
        code, text = _ALERT_ERRORS[alert]
        return Refused(f"the peer reports that our certificate {files.certificate} {text}", code=code)
    if alert == "CERTIFICATE_REQUIRED":
        return Refused(
            "the peer requires a certificate: create one with `kvstore certs client NAME`", code="certificate_missing"
        )
    return Refused(
        f"TLS connection failed ({reason.replace('_', ' ').lower()}): the store requires TLS 1.3, and HTTPS at least "
        "1.2",
        code="tls_failed",
    )


def _all_authorities_expired(path: str) -> bool:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    try:
        context.load_verify_locations(path)
        return all(certificate_time(ca, "notAfter") < time.time() for ca in context.get_ca_certs())
    except (OSError, ValueError):  # the file is damaged or is being replaced
        return False

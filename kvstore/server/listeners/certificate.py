"""Loads a node's certificate, reloads it after renewal, and monitors its expiry."""

from __future__ import annotations

from kvstore.protocol.addresses import split_address
from kvstore.protocol.alarms import CERTIFICATE_EXPIRES
from kvstore.protocol.errors import KvError
from kvstore.system.env import Environment, Log
from kvstore.system.timing.countdown import Countdown
from kvstore.system.tls.certificates import (
    EXPIRY_WARNING_S,
    CertificateFiles,
    NodeContexts,
    Reloader,
    is_valid_for_host,
    node_contexts,
)
from kvstore.system.tls.transport import Tls

_DAY_S = 86400


class NodeCertificate:
    """Holds a node's TLS contexts, and warns daily once the certificate expires within `EXPIRY_WARNING_S`."""

    def __init__(self, name: str, files: CertificateFiles, env: Environment, log: Log, *, accepts_plain: bool) -> None:
        """Raises `StartupError` if the files cannot be used."""
        self._name = name
        self._files = files
        self._env = env
        self._log = log
        contexts: Reloader[NodeContexts] = Reloader(
            (files.ca, files.certificate, files.key),
            lambda: node_contexts(files, name),
            self._log_reload_failure,
            env.clock.monotonic,
        )
        self.tls = Tls(contexts, files, accepts_plain=accepts_plain)
        self._check_timer = Countdown(env.scheduler.call_later)

    def start(self, client_address: str) -> None:
        """Start monitoring the certificate, and warn if it does not cover the advertised `client_address`."""
        self._check_validity()
        host = split_address(client_address, port_min=0)[0] if client_address else ""
        if host and not is_valid_for_host(self.tls.contexts.get(), self._files, host):
            self._log.warning(
                "certificate_lacks_address",
                file=self._files.certificate,
                address=host,
                message=f"clients that connect to {host} will reject this certificate: reissue it with --address "
                f"{host}",
            )

    def stop(self) -> None:
        self._check_timer.stop()

    @property
    def expires_in_s(self) -> float:
        """Seconds until the certificate or a CA in its chain expires. Negative once expired."""
        return self.tls.contexts.get().valid_until_s - self._env.clock.wall_ms() / 1000

    def alarms(self) -> tuple[str, ...]:
        """Return the expiry alarm if it is active. It clears only once the renewed files have been loaded."""
        return (f"{CERTIFICATE_EXPIRES}:{self._name}",) if self.expires_in_s < EXPIRY_WARNING_S else ()

    def _check_validity(self) -> None:
        expires_in_s = self.expires_in_s
        self._check_timer.start(expires_in_s + 1 if 0 < expires_in_s < _DAY_S else _DAY_S, self._check_validity)
        valid_in_s = self.tls.contexts.get().valid_from_s - self._env.clock.wall_ms() / 1000
        advice = (
            "run `kvstore certs show` to see whether the certificate or one of its CAs expires first, then replace "
            "that file; no restart is needed"
        )
        if valid_in_s > 0:
            self._log.error(
                "certificate_not_valid_yet",
                file=self._files.certificate,
                message="peers and clients will reject this node: check this machine's clock",
            )
        elif expires_in_s <= 0:
            self._log.error(
                "certificate_expired",
                file=self._files.certificate,
                message=f"peers and clients will reject this node: {advice}",
            )
        elif expires_in_s < EXPIRY_WARNING_S:
            self._log.warning(
                "certificate_expires", file=self._files.certificate, days=int(expires_in_s // _DAY_S), message=advice
            )

    def _log_reload_failure(self, error: KvError) -> None:
        self._log.error(
            "certificate_not_renewed", code=error.code, message=f"{error.message}. The old certificate remains in use"
        )

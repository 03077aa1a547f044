"""Parses the connection strings accepted by `kvstore.connect`, the commands and the services.

    10.0.0.1:7421,10.0.0.2:7421                                  addresses only
    kvstore://shop:SECRET@10.0.0.1:7421,10.0.0.2:7421?ca=ca.pem  an access key and TLS
    kvstore://shop@10.0.0.1:7421?ca=ca.pem&secret_file=FILE      the file contains the secret
    kvstore://10.0.0.1:7421?ca=ca.pem&secret_file=FILE           the file contains NAME:SECRET
    kvstore://10.0.0.1:7421?ca=ca.pem&certificate=shop.pem       a client certificate, with its key in shop.key

The string may contain a secret, so errors quote at most a single address or parameter name. Secrets passed on the
command line are rejected, because every user of the machine can read them.
"""

from __future__ import annotations

import logging
import os
import sys
from typing import Any
from urllib.parse import parse_qsl, urlencode

from msgspec import Struct

from kvstore.protocol.addresses import is_loopback, split_address
from kvstore.protocol.errors import KvError, StartupError
from kvstore.protocol.limits import is_node_name
from kvstore.protocol.secret import check_secret, redact_secrets
from kvstore.system.files.paths import absolute_path
from kvstore.system.files.private import read_private
from kvstore.system.tls.certificates import Reloader

SCHEME = "kvstore://"
# Environment variables for the connection string, in order of precedence.
URL_VARIABLES = ("KVSTORE_URL", "KVSTORE_ENDPOINTS")
# Clusters are small, so a longer list is either a mistake or an attempt to make us connect to many unrelated hosts.
ENDPOINTS_MAX = 64
# Supported query parameters. All but `secret_file` and `insecure` are fields of `Cluster`.
_PARAMETERS = frozenset({"ca", "certificate", "key", "server_name", "cluster_file", "secret_file", "insecure"})


class Credentials(Struct, frozen=True):
    """An access key's name and secret.

    `loopback_only` keeps the secret on this machine when connections are unencrypted. If the secret comes from a file,
    `file` tracks its current contents.
    """

    name: str
    secret: str
    loopback_only: bool = False
    file: Reloader[str] | None = None

    @property
    def current_secret(self) -> str:
        """The current secret. The file is checked on every access, because a cached secret may have just expired."""
        return self.secret if self.file is None else self.file.get(check_now=True)

    def may_send_to(self, address: str) -> bool:
        """Return whether the secret may be sent to `address`, which need not be well formed."""
        return not self.loopback_only or is_loopback(address.rpartition(":")[0].strip("[]"))

    def __repr__(self) -> str:
        return f"Credentials({self.name!r}, '…')"

    def __rich_repr__(self) -> list[tuple[str, Any]]:
        """Hide the secret from Rich, which bypasses `__repr__` when it shows local variables in tracebacks."""
        return [("name", self.name), ("secret", "…")]


class Cluster(Struct, frozen=True, kw_only=True):
    """The connection settings for a cluster.

    - `addresses`: the nodes' client addresses, without duplicates.
    - `ca`, `certificate`, `key`: paths of PEM files. Setting `ca` enables TLS.
    - `server_name`: the name expected in the nodes' certificates, if it differs from the host.
    - `cluster_file`: the file that pins the cluster id.
    - `credentials`: the client's access key, if any.
    """

    addresses: tuple[str, ...]
    ca: str = ""
    certificate: str = ""
    key: str = ""
    server_name: str = ""
    cluster_file: str = ""
    credentials: Credentials | None = None

    def url(self, credentials: Credentials) -> str:
        """Return a URL for connecting to this cluster with `credentials`. The URL contains the secret."""
        parameters = {name: value for name in ("ca", "server_name") if (value := getattr(self, name))}
        query = f"?{urlencode(parameters, safe='/')}" if parameters else ""
        return f"{SCHEME}{credentials.name}:{credentials.secret}@{','.join(self.addresses)}{query}"


def parse_cluster(text: str | None, **overrides: str) -> Cluster:
    """Parse a connection string, or read it from the environment if `text` is None.

    Non-empty `overrides` replace the corresponding `Cluster` fields. Raises `ValueError` if the string is invalid.
    """
    if text is None:
        text = next(filter(None, map(os.environ.get, URL_VARIABLES)), "")
    for name, value in {"endpoints": text, **overrides}.items():
        if not isinstance(value or "", (str, os.PathLike) if name in overrides else str):
            raise TypeError(f"{name} must be a str, not {type(value).__name__}")
    text = text.replace("\ufeff", "").strip()  # `$(cat FILE)` keeps the byte order mark of a URL or a secret
    explicit_settings: dict[str, Any] = {name: value for name, value in overrides.items() if value}
    if not text.startswith(SCHEME):
        return Cluster(addresses=_parse_addresses(text), **explicit_settings)
    authority, _, query = text.removeprefix(SCHEME).partition("?")
    name, _, hosts = authority.rpartition("@")
    try:
        addresses = _parse_addresses(hosts.removesuffix("/"))
    except ValueError:  # its message could leak a secret that contains "?" or is not followed by an address
        raise ValueError(
            f"invalid URL: expected {SCHEME}host:port,host:port or {SCHEME}NAME:SECRET@host:port"
        ) from None
    parameters = {**_parse_query(query), **explicit_settings}
    allow_remote = parameters.pop("insecure", "") == "yes" or bool(parameters.get("ca"))
    credentials = _parse_credentials(name, parameters.pop("secret_file", ""), allow_remote)
    return Cluster(addresses=addresses, credentials=credentials, **parameters)


def _parse_addresses(text: str) -> tuple[str, ...]:
    if "@" in text or "://" in text:
        raise ValueError(
            f"invalid endpoints: expected a comma-separated list of host:port, or a URL: {SCHEME}host:port,host:port"
        )
    addresses = tuple(dict.fromkeys(part.strip() for part in text.split(",") if part.strip()))
    if not addresses:
        raise ValueError(f"no endpoints: pass a comma-separated list of host:port, or set {' or '.join(URL_VARIABLES)}")
    if len(addresses) > ENDPOINTS_MAX:
        raise ValueError(f"too many endpoints ({len(addresses)}); the limit is {ENDPOINTS_MAX}")
    for address in addresses:
        try:
            split_address(address)
        except ValueError as error:  # the address may be a misplaced NAME:SECRET
            raise ValueError(redact_secrets(str(error))) from None
    return addresses


def _parse_credentials(userinfo: str, secret_file: str, allow_remote: bool) -> Credentials | None:
    """Build credentials from `userinfo` (`name:secret`, `name` or empty) and an optional secret file."""
    name, colon, secret = userinfo.partition(":")
    if not userinfo and not secret_file:
        return None
    path = absolute_path(secret_file) if secret_file and not colon else ""
    if path:
        name, secret = _read_key(path, name)
    if not is_node_name(name) or bool(colon) == bool(secret_file):
        raise ValueError(f"specify the access key as {SCHEME}NAME:SECRET@… or {SCHEME}NAME@…?secret_file=PATH")
    if colon and any(secret and secret in argument for argument in sys.argv):
        raise ValueError(
            "the access key's secret is on the command line, where every user of this machine can read it: put the "
            f"URL in the environment variable {URL_VARIABLES[0]}, or the secret in a file (?secret_file=PATH). If it "
            "may have been exposed, replace it with `kvstore access rotate`"
        )
    check_secret(secret)

    def reload_secret() -> str:
        try:
            return check_secret(_read_key(path, name)[1])
        except ValueError as error:
            raise StartupError(f"{path} contains no valid secret: {error}") from None

    # Only regular files are reloaded, because a pipe can be read just once.
    file = Reloader((path,), reload_secret, _log_reload_failure) if os.path.isfile(path) else None
    return Credentials(name, secret, not allow_remote, file)


def _read_key(path: str, name: str) -> tuple[str, str]:
    """Read an access key's name and secret from a file. `name` is the name in the URL, if any."""
    stored_name, _, secret = read_private(path).rpartition(":")
    if stored_name and not is_node_name(stored_name):  # for example, the whole URL printed by `kvstore access add`
        raise ValueError("secret_file must contain one line with NAME:SECRET, without the rest of the URL")
    if name and stored_name not in ("", name):
        raise ValueError("the URL and its secret_file name different access keys: omit the name from the URL")
    return name or stored_name, secret


def _log_reload_failure(error: KvError) -> None:
    logging.getLogger("kvstore").error("%s. Continuing with the old secret", error)


def _parse_query(query: str) -> dict[str, str]:
    parameters: dict[str, str] = {}
    for name, value in parse_qsl(query, keep_blank_values=True):
        if name not in _PARAMETERS:
            supported = ", ".join(sorted(_PARAMETERS))
            redacted = "…" if "@" in name else redact_secrets(name)[:32]  # a secret may contain "?"
            raise ValueError(f"the URL has an unknown parameter {redacted!r}; supported parameters: {supported}")
        if name in parameters or not value:
            raise ValueError(f"the URL parameter {name} must have exactly one value")
        parameters[name] = value
    return parameters

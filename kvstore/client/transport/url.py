"""Where a cluster is: the text that `kvstore.connect`, every command and every service takes as its endpoints.

    10.0.0.1:7421,10.0.0.2:7421                                  only addresses
    kvstore://shop:SECRET@10.0.0.1:7421,10.0.0.2:7421?ca=ca.pem  with an access key, and with TLS
    kvstore://shop@10.0.0.1:7421?ca=ca.pem&secret_file=FILE      the secret of the access key is in a file
    kvstore://10.0.0.1:7421?ca=ca.pem&secret_file=FILE           the file has NAME:SECRET
    kvstore://10.0.0.1:7421?ca=ca.pem&certificate=shop.pem       with a client certificate. Its key is in shop.key

A parameter is a name in `_PARAMETERS`. No error repeats the text, except for a single address or the name of a
parameter: the rest may hold a secret. A secret on the command line is refused, because every user of the machine can
read it there.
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
# The environment variables that hold the text, in the order in which they count.
VARIABLES = ("KVSTORE_URL", "KVSTORE_ENDPOINTS")
# A cluster has a few nodes. A longer list is a mistake, or an attempt to make this process connect to many strangers.
ENDPOINTS_MAX = 64
# The parameters that a URL may have: fields of `Cluster`, the file with the secret of the access key, and whether that
# may travel unencrypted.
_PARAMETERS = frozenset({"ca", "certificate", "key", "server_name", "cluster_file", "secret_file", "insecure"})


class Credentials(Struct, frozen=True):
    """The name of an access key, and the secret that proves it.

    With `stays_here`, the secret must not leave this machine, because the connections are not encrypted. If the
    secret comes from a file, `file` has what is there now.
    """

    name: str
    secret: str
    stays_here: bool = False
    file: Reloader[str] | None = None

    @property
    def newest_secret(self) -> str:
        """The secret that is in the file now. The one of a second ago may have expired already."""
        return self.secret if self.file is None else self.file.get(check_now=True)

    def may_travel_to(self, address: str) -> bool:
        """Return whether the secret may be shown to the node at this address. `address` may be malformed."""
        return not self.stays_here or is_loopback(address.rpartition(":")[0].strip("[]"))

    def __repr__(self) -> str:
        return f"Credentials({self.name!r}, '…')"

    def __rich_repr__(self) -> list[tuple[str, Any]]:
        """Rich shows local variables in tracebacks, and does not use `__repr__` for that."""
        return [("name", self.name), ("secret", "…")]


class Cluster(Struct, frozen=True, kw_only=True):
    """All that a client needs to find its cluster.

    - `addresses`: those of the nodes for clients, each once.
    - `ca`, `certificate`, `key`: PEM files. With a `ca`, the connections use TLS.
    - `server_name`: the name that the nodes' certificates must have, if it is not the host in the address.
    - `cluster_file`: the file in which the client remembers the id of its cluster.
    - `credentials`: the access key of the client, if it has one.
    """

    addresses: tuple[str, ...]
    ca: str = ""
    certificate: str = ""
    key: str = ""
    server_name: str = ""
    cluster_file: str = ""
    credentials: Credentials | None = None

    def url(self, credentials: Credentials) -> str:
        """Return the URL of the same cluster for another client. It holds the secret of that client."""
        shared = {name: value for name in ("ca", "server_name") if (value := getattr(self, name))}
        query = f"?{urlencode(shared, safe='/')}" if shared else ""
        return f"{SCHEME}{credentials.name}:{credentials.secret}@{','.join(self.addresses)}{query}"


def parse_cluster(text: str | None, **more: str) -> Cluster:
    """Return what the text says. Without a text, take it from the environment. Raises `ValueError`.

    `more` are fields of `Cluster`. If one is not empty, it replaces that of the text.
    """
    if text is None:
        text = next(filter(None, map(os.environ.get, VARIABLES)), "")
    for name, value in {"endpoints": text, **more}.items():
        if not isinstance(value or "", (str, os.PathLike) if name in more else str):
            raise TypeError(f"{name} must be a str, not {type(value).__name__}")
    text = text.strip()
    given: dict[str, Any] = {name: value for name, value in more.items() if value}
    if not text.startswith(SCHEME):
        return Cluster(addresses=_addresses(text), **given)
    place, _, query = text.removeprefix(SCHEME).partition("?")
    name, _, hosts = place.rpartition("@")
    try:
        addresses = _addresses(hosts.removesuffix("/"))
    except ValueError:  # its text may repeat a secret, if that has a ? or if the addresses were forgotten
        raise ValueError(f"write the URL as {SCHEME}host:port,host:port, or as {SCHEME}NAME:SECRET@host:port") from None
    parameters = {**_parameters(query), **given}
    may_travel = parameters.pop("insecure", "") == "yes" or bool(parameters.get("ca"))
    credentials = _credentials(name, parameters.pop("secret_file", ""), may_travel)
    return Cluster(addresses=addresses, credentials=credentials, **parameters)


def _addresses(text: str) -> tuple[str, ...]:
    if "@" in text or "://" in text:
        raise ValueError(f"write host:port, with commas between several, or a URL: {SCHEME}host:port,host:port")
    addresses = tuple(dict.fromkeys(part.strip() for part in text.split(",") if part.strip()))
    if not addresses:
        raise ValueError(f"no endpoints: pass host:port, with commas between several, or set {' or '.join(VARIABLES)}")
    if len(addresses) > ENDPOINTS_MAX:
        raise ValueError(f"{len(addresses)} endpoints are too many; the limit is {ENDPOINTS_MAX}")
    for address in addresses:
        try:
            split_address(address)
        except ValueError as error:  # somebody may have written NAME:SECRET
            raise ValueError(redact_secrets(str(error))) from None
    return addresses


def _credentials(text: str, secret_file: str, may_travel: bool) -> Credentials | None:
    """Return the name and the secret in `name:secret`, or the name in `text` and the secret in a file. The file may
    also have both."""
    name, colon, secret = text.partition(":")
    if not text and not secret_file:
        return None
    path = absolute_path(secret_file) if secret_file and not colon else ""
    if path:
        name, secret = _read_key(path, name)
    if not is_node_name(name) or bool(colon) == bool(secret_file):
        raise ValueError(f"write the access key as {SCHEME}NAME:SECRET@…, or as {SCHEME}NAME@…?secret_file=PATH")
    if colon and any(secret and secret in argument for argument in sys.argv):
        raise ValueError(
            "the secret of the access key is on the command line, where every user of this machine can read it: put "
            f"the URL into the environment variable {VARIABLES[0]}, or the secret into a file (?secret_file=PATH). "
            "If others may have read it, replace it: `kvstore access rotate`"
        )
    check_secret(secret)

    def read_again() -> str:
        try:
            return check_secret(_read_key(path, name)[1])
        except ValueError as error:
            raise StartupError(f"{path} has no secret that can be used: {error}") from None

    file = Reloader((path,), read_again, _not_renewed) if os.path.isfile(path) else None  # a pipe can be read only once
    return Credentials(name, secret, not may_travel, file)


def _read_key(path: str, name: str) -> tuple[str, str]:
    """Return the name and the secret in a file. `name` is that of the URL, or empty. Raises `ValueError`, and
    `StartupError(file_not_private)`."""
    written, _, secret = read_private(path).rpartition(":")
    if written and not is_node_name(written):  # such as the whole line that `kvstore access add` has printed
        raise ValueError("the secret_file needs one line with NAME:SECRET, and nothing else of the URL")
    if name and written not in ("", name):
        raise ValueError("the URL names another access key than its secret_file: leave out the name in the URL")
    return name or written, secret


def _not_renewed(error: KvError) -> None:
    logging.getLogger("kvstore").error("%s. Until then, this client uses the old secret", error)


def _parameters(query: str) -> dict[str, str]:
    found: dict[str, str] = {}
    for name, value in parse_qsl(query, keep_blank_values=True):
        if name not in _PARAMETERS:
            known = ", ".join(sorted(_PARAMETERS)) or "none"
            shown = "…" if "@" in name else redact_secrets(name)[:32]  # a secret may have a ?
            raise ValueError(f"the URL has an unknown parameter {shown!r}; those that it may have: {known}")
        if name in found or not value:
            raise ValueError(f"the URL needs one value for its parameter {name}")
        found[name] = value
    return found

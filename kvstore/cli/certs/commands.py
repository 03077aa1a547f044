"""The `kvstore certs` commands, which create, renew, list and revoke certificates. All files share one directory:

    ca.pem, ca.key        the CA. Every node and client needs ca.pem; ca.key is needed only to issue certificates
    n1.pem, n1.key        the certificate and private key of a node, client or server

Running a command again renews its certificate. Each file is replaced atomically.
"""

from __future__ import annotations

import asyncio
import os
import ssl
import time
import warnings
from collections.abc import Callable, Sequence
from datetime import UTC, datetime, timedelta
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar

import click
from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.utils import CryptographyDeprecationWarning
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from kvstore.cli.certs.authority import (
    CA_VALIDITY_DAYS,
    CERTIFICATE_VALIDITY_DAYS,
    DEFAULT_NODE_NAMES,
    CertificatePair,
    issue,
    new_authority,
)
from kvstore.cli.shared.options import AbsolutePath, Connection, Integer, connection_options, output_option
from kvstore.cli.shared.output import echo, print_json, print_result, print_table
from kvstore.client.transport.url import parse_cluster
from kvstore.protocol.addresses import check_address, split_address
from kvstore.protocol.errors import KvError, Refused, StartupError
from kvstore.protocol.limits import is_node_name
from kvstore.protocol.model import ANYBODY
from kvstore.system.files import disk
from kvstore.system.files.private import make_private_directory, private_opener
from kvstore.system.tls.transport import HANDSHAKE_TIMEOUT_S
from kvstore.system.tls.x509 import BACKDATE_PERIOD_S, OWN_CA_PREFIX, infer_purpose

if TYPE_CHECKING:
    from kvstore.client.client import Client

F = TypeVar("F", bound=Callable[..., Any])

_CA_NAME = "ca"
_RENEW_CA_ADVICE = (
    "renew it with `kvstore certs init` or the tool that issued it, and copy ca.pem to every node and client"
)
COLUMNS = ("file", "type", "name", "valid until", "days", "limited by", "addresses")
_SERVER_AUTH, _CLIENT_AUTH = ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH
_SECOND = timedelta(seconds=1)

directory_option = click.option(
    "--certs",
    "directory",
    type=AbsolutePath(file_okay=False),
    default="certs",
    show_default=True,
    metavar="DIR",
    help="The certificate directory.",
)


def days_option(default: int) -> Callable[[F], F]:
    return click.option(
        "--days", type=Integer(1, 100 * 365), default=default, show_default=True, help="Validity period in days."
    )


address_option = click.option(
    "--address",
    "addresses",
    multiple=True,
    metavar="HOST",
    help="A host name or IP address that clients connect to. May be repeated. Not needed for a renewal.",
)


class Certificate(NamedTuple):
    """A certificate summary. The field names appear in JSON output.

    - `of`: the type, which is "CA", "node", "client" or "server".
    - `made`: when it was issued.
    - `valid_until`: the earliest expiry in its chain. If that is an issuer's, `ends_with` names the issuer.
    - `addresses`: its host names and IP addresses. Empty for a client.
    """

    file: str
    of: str
    name: str
    made: datetime
    valid_until: datetime
    ends_with: str
    addresses: tuple[str, ...]


def read_certificates(path: Path, authorities: Sequence[Path] = ()) -> list[Certificate]:
    """Return the first certificate in a PEM file, or all of them for a CA bundle. Raises `StartupError`.

    Issuers are looked up in the same file and in `authorities`.
    """
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore", CryptographyDeprecationWarning)  # non-standard serial numbers are harmless
            bundle, *others = (x509.load_pem_x509_certificates(file.read_bytes()) for file in (path, *authorities))
            summaries = [_summarize(path.name, cert, [*bundle, *chain(*others)]) for cert in bundle]
    except (OSError, ValueError, x509.InvalidVersion, x509.DuplicateExtension) as error:
        # Fields are parsed lazily, so accessing them can raise too.
        raise StartupError(f"{path} contains no readable certificate: {error}", code="certificate_unusable") from None
    return summaries if summaries[0].of == "CA" else summaries[:1]


def read_certificate(path: Path) -> Certificate:
    return read_certificates(path)[0]


def _summarize(file: str, cert: x509.Certificate, known_certs: Sequence[x509.Certificate]) -> Certificate:
    extensions = {type(extension.value): extension.value for extension in cert.extensions}
    alt_names = extensions.get(x509.SubjectAlternativeName, ())
    usages = extensions.get(x509.ExtendedKeyUsage, (_SERVER_AUTH, _CLIENT_AUTH))
    has_names = any(isinstance(entry, x509.DNSName) for entry in alt_names)
    is_ca = x509.BasicConstraints in extensions and extensions[x509.BasicConstraints].ca
    first_to_expire = min(_build_chain(cert, known_certs), key=_expiry)
    return Certificate(
        file,
        "CA"
        if is_ca
        else infer_purpose(server_auth=_SERVER_AUTH in usages, client_auth=_CLIENT_AUTH in usages, has_names=has_names),
        _common_name(cert.subject),
        cert.not_valid_before_utc
        + timedelta(seconds=BACKDATE_PERIOD_S * _common_name(cert.issuer).startswith(OWN_CA_PREFIX)),
        _expiry(first_to_expire),
        "" if first_to_expire is cert else _common_name(first_to_expire.subject),
        tuple(str(entry.value) for entry in alt_names),
    )


def _build_chain(cert: x509.Certificate, known_certs: Sequence[x509.Certificate]) -> list[x509.Certificate]:
    """Return a certificate followed by its known issuers. For a renewed CA, use the one that expires last."""
    path = [cert]
    while path[-1].issuer != path[-1].subject:
        issuers = [issuer for issuer in known_certs if issuer not in path and _has_signed(issuer, path[-1])]
        if not issuers:
            break
        path.append(max(issuers, key=_expiry))
    return path


def _has_signed(issuer: x509.Certificate, cert: x509.Certificate) -> bool:
    try:
        cert.verify_directly_issued_by(issuer)
    except (ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm):
        return False
    return True


def _expiry(certificate: x509.Certificate) -> datetime:
    return certificate.not_valid_after_utc


def _common_name(name: x509.Name) -> str:
    return next((str(attribute.value) for attribute in name.get_attributes_for_oid(NameOID.COMMON_NAME)), "")


def _write_pair(directory: Path, name: str, pair: CertificatePair) -> None:
    """Write a certificate and its key. The key file is private from the moment it is created."""
    for extension, data, mode in (("key", pair.key, 0o600), ("pem", pair.certificate, 0o644)):
        path = directory / f"{name}.{extension}"
        temp_path = directory / f"{name}.{extension}.new"
        temp_path.unlink(missing_ok=True)
        with open(temp_path, "xb", opener=private_opener) as file:
            file.write(data)
            os.chmod(file.fileno() if os.chmod in os.supports_fd else temp_path, mode)  # Windows needs the path
            file.flush()
            disk.sync(file.fileno())
        temp_path.replace(path)


def _load_authority(directory: Path) -> CertificatePair:
    try:
        return CertificatePair((directory / "ca.pem").read_bytes(), (directory / "ca.key").read_bytes())
    except OSError as error:
        raise StartupError(
            f"there is no CA in {directory} ({error.strerror}: {error.filename}): create one with `kvstore certs "
            "init`, or pass its directory with --certs",
            code="certificate_unusable",
        ) from None


def _may_overwrite_ca(path: Path) -> bool:
    """Return whether the CA file was created by `certs init`, or is damaged and can be repaired by overwriting it."""
    try:
        return read_certificate(path).name.startswith(OWN_CA_PREFIX)
    except StartupError:
        return True


def _create_or_renew(directory: Path, name: str, kind: str, addresses: tuple[str, ...], days: int) -> tuple[str, ...]:
    """Create or renew a certificate, print its file names, and return its addresses."""
    if not is_node_name(name) or name == _CA_NAME:
        raise click.UsageError(f"invalid name {name!r}: use 1 to 64 letters, digits, '.', '_' or '-'; 'ca' is reserved")
    for address in addresses:
        try:
            check_address(f"[{address}]:1" if ":" in address else f"{address}:1")
        except KvError:
            raise click.UsageError(f"--address {address!r} is neither a host name nor an IP address") from None
    authority = _load_authority(directory)
    ca_expiry = read_certificate(directory / "ca.pem").valid_until
    if ca_expiry < datetime.now(UTC):
        raise StartupError(
            f"the CA in {directory} expired on {ca_expiry:%Y-%m-%d}, invalidating all of its certificates: "
            f"{_RENEW_CA_ADVICE}",
            code="certificate_expired",
        )
    path = directory / f"{name}.pem"
    now = datetime.now(UTC)
    if path.exists():
        existing = read_certificate(path)
        if existing.of != kind:
            raise StartupError(
                f"{path} is a {existing.of} certificate: choose another name for this {kind}; nothing was changed",
                code="certificate_mismatch",
            )
        addresses = addresses or tuple(host for host in existing.addresses if host not in _implicit_addresses(existing))
        if timedelta(0) < existing.made + _SECOND - now < timedelta(minutes=1):
            now = existing.made + _SECOND  # `revoke --older` needs issue times a second apart
    try:
        pair = issue(
            authority, name, None if kind == "client" else addresses, days, is_server=kind == "server", now=now
        )
    except ValueError as error:
        raise StartupError(f"the CA in {directory} cannot be used: {error}", code="certificate_unusable") from None
    _write_pair(directory, name, pair)
    expiry = datetime.now(UTC) + timedelta(days=days)
    suffix = f", for {', '.join(addresses)}" if addresses else ""
    echo(f"{path} and {name}.key: valid until {min(expiry, ca_expiry):%Y-%m-%d}{suffix}")
    if ca_expiry < expiry:
        echo(
            f"the CA expires before this certificate: {_RENEW_CA_ADVICE}. The certificate will then be valid until "
            f"{expiry:%Y-%m-%d}",
            err=True,
        )
    return addresses


def _implicit_addresses(certificate: Certificate) -> tuple[str, ...]:
    """Return the addresses that a certificate includes regardless of --address."""
    return (certificate.name, *(DEFAULT_NODE_NAMES if certificate.of == "node" else ()))


@click.group()
def certs() -> None:
    """Create and manage a cluster's certificates.

    \b
      kvstore certs init
      kvstore certs node n1 --address 10.0.0.1
      kvstore certs client shop
      kvstore certs server proxy --address shop.example
      kvstore certs show
      kvstore certs revoke shop

    To renew a certificate, run the same command again.
    """


@certs.command()
@days_option(CA_VALIDITY_DAYS)
@directory_option
def init(days: int, directory: str) -> None:
    """Create the cluster's certificate authority (CA).

    \b
      kvstore certs init
      kvstore certs init --certs /etc/kvstore/certs

    If there is a CA in the directory, it is renewed. Everything that it has signed stays valid.
    """
    path = Path(directory)
    make_private_directory(directory)
    key = path / "ca.key"
    if not key.exists() and (path / "ca.pem").exists():
        raise StartupError(
            f"{path}/ca.pem exists, but its key is missing: restore ca.key to renew this CA, or choose an empty "
            "directory for a new one; nothing was changed",
            code="certificate_unusable",
        )
    if (path / "ca.pem").exists() and not _may_overwrite_ca(path / "ca.pem"):
        raise StartupError(
            f"{path}/ca.pem was not created by this command: renew it with the tool that issued it, or choose an empty "
            "directory for a new CA; nothing was changed",
            code="certificate_unusable",
        )
    try:
        authority = new_authority(days, key=key.read_bytes() if key.exists() else None)
    except ValueError as error:
        raise StartupError(f"{key} cannot be used: {error}", code="certificate_unusable") from None
    _write_pair(path, _CA_NAME, authority)
    echo(f"{path}/ca.pem: copy it to every node and client")
    echo(f"{path}/ca.key: keep it here, with a backup in a safe place. Anyone who has it can issue certificates")
    echo("next, create a certificate for each node: kvstore certs node n1 --address 10.0.0.1", err=True)


@certs.command()
@click.argument("name")
@address_option
@days_option(CERTIFICATE_VALIDITY_DAYS)
@directory_option
def node(name: str, addresses: tuple[str, ...], days: int, directory: str) -> None:
    """Create or renew the certificate of a node.

    \b
      kvstore certs node n1 --address 10.0.0.1 --address shop-1.example
      kvstore certs node n1                        renew it, with the same addresses

    NAME is the node's name, as in `kvstore serve --name`. Only that node should have the private key.
    """
    if not _create_or_renew(Path(directory), name, "node", addresses, days):
        echo("without --address, only clients on the same machine will accept this certificate", err=True)
    echo(
        f"next, copy {name}.pem, {name}.key and ca.pem to the machine that runs {name}, and start the node with "
        "--certs DIR. A running node reloads the files automatically",
        err=True,
    )


@certs.command()
@click.argument("name")
@days_option(CERTIFICATE_VALIDITY_DAYS)
@directory_option
def client(name: str, days: int, directory: str) -> None:
    """Create or renew the certificate of a client, such as a program or a person.

    \b
      kvstore certs client shop
    """
    _create_or_renew(Path(directory), name, "client", (), days)
    echo(f"next, copy {name}.pem, {name}.key and ca.pem to the client, and set the cluster URL:", err=True)
    echo(f"export KVSTORE_URL='kvstore://HOST:PORT?ca={directory}/ca.pem&certificate={directory}/{name}.pem'", err=True)


@certs.command()
@click.argument("name")
@address_option
@days_option(CERTIFICATE_VALIDITY_DAYS)
@directory_option
def server(name: str, addresses: tuple[str, ...], days: int, directory: str) -> None:
    """Create or renew the certificate of a proxy, a gateway or a service.

    \b
      kvstore certs server proxy --address shop.example

    The certificate only identifies the server to its own clients. It cannot be used to connect to a node or to
    impersonate one.
    """
    if not _create_or_renew(Path(directory), name, "server", addresses, days):
        echo(f"without --address, only clients that connect to the host {name} will accept this certificate", err=True)
    echo(f"next, copy {name}.pem and {name}.key to the server, and start it with --certificate {name}.pem", err=True)


@certs.command()
@directory_option
@output_option
def show(directory: str, output: str) -> None:
    """List the certificates in a directory, and how long they are valid.

    \b
      kvstore certs show --certs /etc/kvstore/certs

    If a CA in the chain expires before the certificate, the column `limited by` names that CA.
    """
    now = datetime.now(UTC)
    paths = sorted(Path(directory).glob("*.pem"))
    authorities = [path for path in paths if read_certificate(path).of == "CA"]
    certificates = sorted(
        chain(*(read_certificates(path, authorities) for path in paths)), key=lambda cert: cert.valid_until
    )
    if output == "json":
        print_json(
            [
                {**cert._asdict(), "made": cert.made.isoformat(), "valid_until": cert.valid_until.isoformat()}
                for cert in certificates
            ]
        )
        return
    print_table(
        COLUMNS,
        [
            (
                cert.file,
                cert.of,
                cert.name,
                f"{cert.valid_until:%Y-%m-%d}",
                str((cert.valid_until - now).days) if cert.valid_until > now else "expired",
                cert.ends_with,
                " ".join(address for address in cert.addresses if address not in _implicit_addresses(cert)),
            )
            for cert in certificates
        ],
    )


@certs.command()
@click.argument("name")
@click.option("--older", is_flag=True, help="Keep the certificate NAME.pem in --certs, and revoke all earlier ones.")
@click.option("--undo", is_flag=True, help="Make all revoked certificates with this name valid again.")
@click.option("--force", is_flag=True, help="Revoke even if a member may still be using the certificate.")
@click.option("--allow-unknown", is_flag=True, help="Revoke even if neither --certs nor the cluster knows the name.")
@directory_option
@output_option
@connection_options
def revoke(
    name: str,
    older: bool,
    undo: bool,
    force: bool,
    allow_unknown: bool,
    directory: str,
    output: str,
    connection: Connection,
) -> None:
    """Revoke all existing certificates with this name.

    \b
      kvstore certs revoke n3
      kvstore certs revoke backup --older          after you have renewed it, and copied the new files

    Every node rejects them on all ports and closes their connections. Certificates created afterwards are valid. This
    needs an admin key.

    NAME must have a file in --certs, or be a member, an access key without a secret, or a name that was revoked before.
    """
    if undo:
        if older:
            raise click.UsageError("--older and --undo are mutually exclusive")
        connection.call(lambda client: _undo_revocation(client, name))
        print_result(output, {"name": name, "before": None}, f"all revocations for {name} were undone")
        return
    path = Path(directory) / f"{name}.pem"
    next_second = cutoff = datetime.now(UTC).replace(microsecond=0) + _SECOND
    if older or path.exists():
        cert = read_certificate(path)
        if cert.name != name or cert.of not in ("node", "client"):
            raise Refused(
                f"{path} is the certificate of the {cert.of} {cert.name!r}. Only node and client certificates can "
                "be revoked, using the name they were issued to. Nodes never accept server certificates; to distrust "
                "a CA, remove it from ca.pem"
            )
        cutoff = cert.made if older else max(cutoff, cert.made + _SECOND)

    async def run(client: Client) -> None:
        client_path = parse_cluster(connection.endpoints).certificate
        if (
            client_path
            and (client_cert := read_certificate(Path(client_path))).name == name
            and client_cert.made < cutoff
        ):
            raise Refused(
                f"{client_path} is the certificate that this command is using: renew it first, and use --older"
            )
        status = await client.status()
        if not (allow_unknown or path.exists() or any(member.name == name for member in status.members)):
            await _check_known(client, name, path)
        for member in status.members:
            if member.name == name and not force and not await _has_newer_certificate(member.client_address, cutoff):
                raise Refused(
                    f"{name} is a member and may still be using one of these certificates. If the node is lost, run "
                    f"`kvstore member remove {name}` first. Otherwise renew its certificate, and use --older"
                )
        await client.certificates_revoke(name, int(cutoff.timestamp()))

    connection.call(run)
    if not older:  # wait, because a certificate issued within this second would be revoked too
        time.sleep(max(0.0, next_second.timestamp() - time.time()))
    text = f"revoked all certificates for {name} issued before {cutoff:%Y-%m-%d %H:%M:%S} UTC"
    print_result(output, {"name": name, "before": cutoff.isoformat()}, text)


async def _check_known(client: Client, name: str, path: Path) -> None:
    """Raise `Refused` unless `name` was revoked before, or is an access key that authenticates by certificate."""
    key_names = {key.name for key in await client.access_list() if not key.secrets} - {ANYBODY}
    if name not in key_names and name not in await client.certificates_revoked():
        raise Refused(
            f"there is no {path}, and the cluster knows no certificate named {name!r}, so nothing was revoked. Check "
            "the name with `kvstore certs show`, or pass the right directory with --certs. If the name is correct, "
            "add --allow-unknown",
            code="certificate_unknown",
        )


async def _undo_revocation(client: Client, name: str) -> None:
    if name not in await client.certificates_revoked():
        raise Refused(
            f"no certificate named {name!r} is revoked: check the name with `kvstore certs revoked`",
            code="certificate_unknown",
        )
    await client.certificates_revoke(name, 0)


async def _has_newer_certificate(address: str, cutoff: datetime) -> bool:
    """Return whether a node is reachable and presents a certificate issued at or after `cutoff`."""
    try:
        pem = await asyncio.to_thread(ssl.get_server_certificate, split_address(address), timeout=HANDSHAKE_TIMEOUT_S)
        return _summarize("", x509.load_pem_x509_certificate(pem.encode()), ()).made >= cutoff
    except (OSError, ValueError):
        return False


@certs.command()
@output_option
@connection_options
def revoked(output: str, connection: Connection) -> None:
    """List the names whose certificates are revoked.

    \b
      kvstore certs revoked
    """
    revocations = connection.call(lambda client: client.certificates_revoked())
    times = {name: datetime.fromtimestamp(before_s, UTC) for name, before_s in revocations.items()}
    if output == "json":
        print_json([{"name": name, "before": before.isoformat()} for name, before in times.items()])
    else:
        print_table(
            ("name", "issued before"), [(name, f"{cutoff:%Y-%m-%d %H:%M:%S} UTC") for name, cutoff in times.items()]
        )

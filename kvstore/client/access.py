"""The calls that manage access keys and revoke certificates. `Client` has them."""

from __future__ import annotations

import secrets as random_secrets
from collections.abc import Sequence

from kvstore.client.arguments import check_bytes
from kvstore.client.pool import Route
from kvstore.client.requests import Requests, expect
from kvstore.client.seconds import ttl_ms
from kvstore.protocol import codec
from kvstore.protocol.model import (
    ANYBODY,
    AccessKey,
    AccessList,
    AddSecret,
    DoneResult,
    EndSecret,
    ListAccess,
    ListRevoked,
    RemoveAccess,
    RevokeCertificates,
    RevokedList,
    SetAccess,
)
from kvstore.protocol.secret import check_secret, hash_of

# A secret has 256 random bits. So nobody can guess it, also not from its hash.
_SECRET_BYTES = 32


def new_secret() -> str:
    """Return a new random secret. It needs no quotes in a URL, a shell or a file."""
    return random_secrets.token_urlsafe(_SECRET_BYTES)


class AccessCalls(Requests):
    """Base of `Client`."""

    async def access_add(
        self,
        name: str,
        *,
        read: Sequence[bytes] = (),
        write: Sequence[bytes] = (),
        admin: bool = False,
        secret: str = "",
        certificate: bool = False,
        timeout: float | None = None,
    ) -> str:
        """Create an access key, and return its secret. The store keeps only a hash of it, so it cannot be read again.

            secret = await kv.access_add("shop", read=[b"user/", b"order/"], write=[b"order/"])

        - `read`, `write`: the prefixes of the records that the key may read, and may write. `b""` is every record. A
          key that changes numbers or deletes also needs to read.
        - `admin`: the key may do everything. The first access key must be an admin key, and from then on every client
          needs a key.
        - `secret`: a secret of your own choice, at least 32 random characters. Without it, the client makes one.
        - `certificate`: make no secret, and return "". Only a client certificate with this name proves the key.

        The name `anybody` is for clients that show no key. It has no secret either.

        Raises `Refused` with the code `access_key_exists`, `admin_key_needed` or `too_many_access_keys`.
        """
        secret = "" if certificate or name == ANYBODY else check_secret(secret or new_secret())
        hashed = hash_of(secret) if secret else b""
        request = SetAccess(name, True, _prefixes(read), _prefixes(write), bool(admin), hashed)
        expect(await self._write(request, timeout), DoneResult)
        return secret

    async def access_change(
        self,
        name: str,
        *,
        read: Sequence[bytes] | None = None,
        write: Sequence[bytes] | None = None,
        admin: bool | None = None,
        timeout: float | None = None,
    ) -> None:
        """Change the rights of an access key. A right that is not named stays as it is.

            await kv.access_change("shop", read=[b"order/"])

        A right that was taken away is gone for every request that comes after this call. Watches that needed it end.

        Raises `Refused` with the code `access_key_unknown` or `admin_key_needed`.
        """
        request = SetAccess(
            name,
            False,
            None if read is None else _prefixes(read),
            None if write is None else _prefixes(write),
            None if admin is None else bool(admin),
        )
        expect(await self._write(request, timeout), DoneResult)

    async def access_remove(self, name: str, *, timeout: float | None = None) -> None:
        """Remove an access key. Every node refuses it from then on, and ends its connections and watches.

            await kv.access_remove("shop")

        The last admin key cannot be removed. Raises `Refused` with the code `access_key_unknown` or `admin_key_needed`.
        """
        expect(await self._write(RemoveAccess(name), timeout), DoneResult)

    async def access_rotate(
        self, name: str, *, overlap_s: float, secret: str = "", timeout: float | None = None
    ) -> str:
        """Give an access key a new secret, and return it. The old one stays valid for `overlap_s` seconds.

            secret = await kv.access_rotate("shop", overlap_s=24 * 3600)

        `access_end_secret` ends the old secret earlier. `secret` is that of `access_add`.

        Raises `Refused` with the code `access_key_unknown`, or `access_key_rotating` if two secrets are valid already.
        """
        secret = check_secret(secret or new_secret())
        request = AddSecret(name, hash_of(secret), ttl_ms(overlap_s))
        expect(await self._write(request, timeout), DoneResult)
        return secret

    async def access_end_secret(self, name: str, number: int, *, timeout: float | None = None) -> None:
        """End one of the two secrets of an access key. `number` is that of the secret in `access_list`. The other one
        stays valid.

        Raises `Refused` with the code `access_key_unknown`, or `invalid_request` if there is only one secret.
        """
        expect(await self._write(EndSecret(name, number), timeout), DoneResult)

    async def access_list(self, *, timeout: float | None = None) -> tuple[AccessKey, ...]:
        """Return all access keys, in the order of their names. If there is none, every client may do everything.

        `timeout` is for each thousand keys.
        """
        found: list[AccessKey] = []
        more = True
        while more:
            request = ListAccess(found[-1].name if found else "")
            page = expect(await self._read(request, codec.ReadLevel.LINEARIZABLE, 0, timeout, Route.ANY), AccessList)
            found += page.keys
            more = page.more
        return tuple(found)

    async def certificates_revoke(self, name: str, before_s: int, *, timeout: float | None = None) -> None:
        """Revoke all certificates with this name that were made before `before_s`, in seconds since 1970.

            await kv.certificates_revoke("laptop", math.ceil(time.time()))

        Every node refuses them as soon as it has applied this, and ends their connections. Later certificates with the
        same name are valid. With `before_s=0`, none of this name is revoked any more.

        Unlike `kvstore certs revoke`, this does not ask whether you or a member still use such a certificate. Raises
        `Refused` with the code `too_many_revocations`.
        """
        expect(await self._write(RevokeCertificates(name, before_s), timeout), DoneResult)

    async def certificates_revoked(self, *, timeout: float | None = None) -> dict[str, int]:
        """Return for each name the time before which its certificates are revoked, in seconds since 1970."""
        result = await self._read(ListRevoked(), codec.ReadLevel.LINEARIZABLE, 0, timeout, Route.ANY)
        return expect(result, RevokedList).before_s


def _prefixes(prefixes: Sequence[bytes]) -> tuple[bytes, ...]:
    for prefix in prefixes:
        check_bytes("prefix", prefix)
    return tuple(dict.fromkeys(prefixes))

"""Ed25519 proofs of a node's identity and of its admission as a voter.

Each node keeps a private key in its data directory, and the configuration contains the members' public keys.

**Identity.** In each handshake, a node signs its identity together with the recipient's name.

**Admission.** When a leader promotes a node, it signs that node's key. The resulting `Admission` is appended to the
leader's own chain to form the new voter's chain. For example, suppose that a promotes d, and d promotes e, while c is
offline and knows only a. When e presents both admissions, c verifies the first with a's key and the second with d's. A
chain leads back to a voter that c knows, even if all such voters have since been removed.

A node accepts only admissions that are newer than its own configuration. Once it knows that a voter was removed, it
trusts neither that voter's chain nor its signatures.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import lru_cache

import msgspec
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey

from kvstore.protocol.errors import StartupError
from kvstore.raft.model.members import Admission, Configuration, Credential
from kvstore.raft.wire.connection import Identity
from kvstore.system.env import Files, RandomSource

KEY_BYTES = 32
# Chains are trimmed to their newest admissions, so that they fit in a handshake. A node needs more only if it was
# offline for this many generations of leaders, each promoted by the previous one.
CHAIN_LENGTH_MAX = 16


class NodeKey:
    """A node's key pair. `public` is `KEY_BYTES` long."""

    def __init__(self, secret: bytes) -> None:
        self._private = Ed25519PrivateKey.from_private_bytes(secret)
        self.public = self._private.public_key().public_bytes_raw()

    @staticmethod
    def open(files: Files, rng: RandomSource, path: str) -> NodeKey:
        """Read the key at `path`, generating it if necessary. Raises OSError or `StartupError(state_damaged)`."""
        if not files.exists(path):
            secret = rng.getrandbits(8 * KEY_BYTES).to_bytes(KEY_BYTES)
            files.replace(path, secret + NodeKey(secret).public)  # the public key also serves as a checksum
        return NodeKey.read(files, path)

    @staticmethod
    def read(files: Files, path: str) -> NodeKey:
        stored = files.read(path)
        key = NodeKey(stored[:KEY_BYTES].ljust(KEY_BYTES))
        if stored[KEY_BYTES:] != key.public:
            raise _lost_key_error(path)
        return key

    def sign_identity(self, identity: Identity, recipient: str) -> Identity:
        """Return `identity`, signed for the node named `recipient`."""
        return msgspec.structs.replace(identity, signature=self._private.sign(_identity_payload(identity, recipient)))

    def admit(self, cluster_id: str, key: bytes, number: int) -> Admission:
        """Certify that the holder of `key` is a voter in configuration `number`."""
        return Admission(number, self.public, self._private.sign(_admission_payload(cluster_id, key, number)))


class LostKey(StartupError):
    """A node's key is damaged or missing. Unlike its state, it cannot be fetched from a peer."""


def check_key(files: Files, path: str, credential: Credential | None) -> None:
    """Raise `LostKey` if the key in `path` is damaged, or does not match the node's `credential`. Writes nothing."""
    public = NodeKey.read(files, path).public if files.exists(path) else b""
    if credential is not None and credential.key != public:
        raise _lost_key_error(path)


def _lost_key_error(path: str) -> LostKey:
    return LostKey(
        f"{path} is damaged, or does not match this node's registered key: restore the original file, or replace this "
        "node (`kvstore leave`, then `kvstore join` with a new directory). If a majority of the nodes is lost, move "
        "the file aside and run `kvstore recover`",
        code="state_damaged",
    )


def _identity_payload(identity: Identity, recipient: str) -> bytes:
    addresses = identity.peer_address, identity.client_address
    return msgspec.msgpack.encode(
        (
            "identity",
            recipient,
            identity.cluster_id,
            identity.name,
            identity.node_id,
            addresses,
            identity.member_at,
            identity.version,
        )
    )


def _admission_payload(cluster_id: str, key: bytes, number: int) -> bytes:
    return msgspec.msgpack.encode(("admission", cluster_id, key, number))


@lru_cache(maxsize=256)  # open connections are rechecked often, and verification takes about 0.2 ms
def _verify(key: bytes, signature: bytes, payload: bytes) -> bool:
    try:
        Ed25519PublicKey.from_public_bytes(key).verify(signature, payload)
    except (InvalidSignature, ValueError):
        return False
    return True


def is_signed(identity: Identity, recipient: str) -> bool:
    """Return whether the holder of `identity.key` signed this identity for `recipient`."""
    return _verify(identity.key, identity.signature, _identity_payload(identity, recipient))


def is_admitted(identity: Identity, trusted: Configuration) -> bool:
    """Return whether the node's chain proves that it was promoted after the `trusted` configuration."""
    roots = {credential.key for credential in trusted.credentials if trusted.is_voter(credential.name)}
    key = identity.key
    to_check = []
    for admission in reversed(identity.admissions):
        if admission.number <= trusted.number:
            return False
        to_check.append(
            (admission.signer, admission.signature, _admission_payload(identity.cluster_id, key, admission.number))
        )
        if admission.signer in roots:
            # Verify the oldest first, so that a forged chain costs only one check.
            return all(_verify(*signed) for signed in reversed(to_check))
        key = admission.signer
    return False


def was_promoted(credential: Credential | None, cluster_id: str) -> bool:
    """Return whether this cluster, rather than an earlier one with the same state, made the node a voter."""
    if credential is None or not credential.admissions:
        return False
    admission = credential.admissions[-1]
    payload = _admission_payload(cluster_id, credential.key, admission.number)
    return _verify(admission.signer, admission.signature, payload)


def certify(
    before: Configuration, after: Configuration, reported_keys: Mapping[str, bytes], leader: Identity, key: NodeKey
) -> Configuration:
    """Return `after` with credentials, numbered as the successor of `before`, or `before` if nothing has changed.

    `reported_keys` maps member names to public keys. No keys are recorded until every member has reported one, and a
    recorded key is never replaced.
    """
    if not before.number and any(member.name not in reported_keys for member in after.members):
        return after
    number = before.number + 1
    credentials = []
    for member in after.members:
        existing = before.credential(member.name, member.node_id)
        if existing is None and member.name not in reported_keys:
            continue
        credential = existing or Credential(member.name, reported_keys[member.name])
        if before.number and member.voter and not (existing and before.is_voter(member.name)):
            chain = (*leader.admissions, key.admit(leader.cluster_id, credential.key, number))
            credential = msgspec.structs.replace(credential, admissions=chain[-CHAIN_LENGTH_MAX:])
        credentials.append(credential)
    certified = Configuration(after.members, before.number, tuple(credentials), leader.cluster_id)
    return before if certified == before else msgspec.structs.replace(certified, number=number)

"""How a node proves who it is, and that it was admitted as a voter. The signatures are Ed25519.

Each node has a private key in its data directory. The configuration has the public keys of all members.

**Who it is.** A node signs its identity in each handshake, together with the name of the node that it talks to.

**That it was admitted.** A leader that gives a node a vote signs that node's key. This is an `Admission`. The new voter
keeps it after the admissions of that leader, so each voter has a chain. Example: a promotes d, and d promotes e. Node c
was unavailable meanwhile, and knows only a. Node e shows both admissions. c checks the first with the key of a, and the
second with the key of d. A chain always leads back to a voter that c knows, even if all of them were removed since.

Only admissions that are newer than c's configuration count. So once c knows that a voter was removed, that voter's
chain is worthless there, and so is all that it signs.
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
# The newest admissions of a chain are kept. They fit into a handshake. A node that was unavailable needs more only if
# the leader was promoted by a node that it does not know, and that one too, and so on, this many times.
CHAIN_MAX = 16


class NodeKey:
    """The key pair of a node. `public` has `KEY_BYTES`."""

    def __init__(self, secret: bytes) -> None:
        self._private = Ed25519PrivateKey.from_private_bytes(secret)
        self.public = self._private.public_key().public_bytes_raw()

    @staticmethod
    def open(files: Files, chance: RandomSource, path: str) -> NodeKey:
        """Read the key in `path`, or make one there. Raises OSError, and `StartupError(state_damaged)`."""
        if not files.exists(path):
            secret = chance.getrandbits(8 * KEY_BYTES).to_bytes(KEY_BYTES)
            files.replace(path, secret + NodeKey(secret).public)  # the public key also serves as a checksum
        return NodeKey.read(files, path)

    @staticmethod
    def read(files: Files, path: str) -> NodeKey:
        stored = files.read(path)
        key = NodeKey(stored[:KEY_BYTES].ljust(KEY_BYTES))
        if stored[KEY_BYTES:] != key.public:
            raise _lost_key(path)
        return key

    def introduce(self, identity: Identity, to: str) -> Identity:
        """Return the identity with a signature for the node `to`."""
        return msgspec.structs.replace(identity, signature=self._private.sign(_introduction(identity, to)))

    def admit(self, cluster_id: str, key: bytes, number: int) -> Admission:
        """Sign that the node with this public key is a voter in the configuration `number`."""
        return Admission(number, self.public, self._private.sign(_admission(cluster_id, key, number)))


class LostKey(StartupError):
    """A node's key is damaged or missing. Unlike its state, it cannot be fetched from a peer."""


def check_key(files: Files, path: str, credential: Credential | None) -> None:
    """Raise `LostKey` if the key in `path` is damaged, or does not match the node's `credential`. Writes nothing."""
    public = NodeKey.read(files, path).public if files.exists(path) else b""
    if credential is not None and credential.key != public:
        raise _lost_key(path)


def _lost_key(path: str) -> LostKey:
    return LostKey(
        f"{path} is damaged, or is not the key with which this node became a member: put the right file back, or "
        "replace this node (`kvstore leave`, then `kvstore join` with a new directory). If no majority of the nodes is "
        "intact, move the file away and run `kvstore recover`",
        code="state_damaged",
    )


def _introduction(who: Identity, to: str) -> bytes:
    addresses = who.peer_address, who.client_address
    return msgspec.msgpack.encode(
        ("identity", to, who.cluster_id, who.name, who.node_id, addresses, who.member_at, who.version)
    )


def _admission(cluster_id: str, key: bytes, number: int) -> bytes:
    return msgspec.msgpack.encode(("admission", cluster_id, key, number))


@lru_cache(maxsize=256)  # open connections are judged again and again, and one check takes about 0.2 ms
def _is_signed(key: bytes, signature: bytes, text: bytes) -> bool:
    try:
        Ed25519PublicKey.from_public_bytes(key).verify(signature, text)
    except (InvalidSignature, ValueError):
        return False
    return True


def is_signed(identity: Identity, to: str) -> bool:
    """Return whether the holder of `identity.key` has signed this identity for the node `to`."""
    return _is_signed(identity.key, identity.signature, _introduction(identity, to))


def is_admitted(identity: Identity, known: Configuration) -> bool:
    """Return whether the node's chain proves that `identity.key` got a vote after the configuration `known`."""
    roots = {credential.key for credential in known.credentials if known.is_voter(credential.name)}
    key, to_check = identity.key, []
    for admission in reversed(identity.admissions):
        if admission.number <= known.number:
            return False
        to_check.append((admission.signer, admission.signature, _admission(identity.cluster_id, key, admission.number)))
        if admission.signer in roots:
            # The oldest first. So a chain that a stranger has made up costs one check.
            return all(_is_signed(*signed) for signed in reversed(to_check))
        key = admission.signer
    return False


def certified(
    before: Configuration, after: Configuration, reported: Mapping[str, bytes], leader: Identity, key: NodeKey
) -> Configuration:
    """Return the members of `after` with their credentials, as the successor of `before`; `before` if nothing is new.

    `reported` has the public keys that members have shown, by name. The first keys are recorded only when all members
    have shown one. A recorded key is never replaced.
    """
    if not before.number and any(member.name not in reported for member in after.members):
        return after
    number, credentials = before.number + 1, []
    for member in after.members:
        known = before.credential(member.name, member.node_id)
        if known is None and member.name not in reported:
            continue
        credential = known or Credential(member.name, reported[member.name])
        if before.number and member.voter and not (known and before.is_voter(member.name)):
            chain = (*leader.admissions, key.admit(leader.cluster_id, credential.key, number))
            credential = msgspec.structs.replace(credential, admissions=chain[-CHAIN_MAX:])
        credentials.append(credential)
    made = Configuration(after.members, before.number, tuple(credentials), leader.cluster_id)
    return before if made == before else msgspec.structs.replace(made, number=number)

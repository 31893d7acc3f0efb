"""Encrypts a proposal's content with the keys of all accounts that it names, so that erasing any of them erases it."""

from collections.abc import Iterable, Mapping

from blake3 import blake3
from msgspec.structs import replace

from engine.core.proposals import Proposal
from engine.storage.erasure.key_ring import KeyRing
from engine.storage.erasure.sealing import AccountKey


def seal_proposal(proposal: Proposal, keys: Mapping[bytes, AccountKey]) -> Proposal:
    """Return a proposal as it must be logged. Without keys, its content stays plain."""
    from cryptography.hazmat.primitives.ciphers.aead import AESSIV  # noqa: PLC0415 - slow to import

    if not keys:
        return proposal
    content = AESSIV(_combine_keys(key for _, key in keys.values())).encrypt(proposal.content, None)
    return replace(proposal, content=content, sealed_by=tuple((account, tree) for account, (tree, _) in keys.items()))


def open_proposal(proposal: Proposal, ring: KeyRing) -> Proposal:
    """Return a proposal with its plain content, or with none if a key is gone. Only a missing tree keeps it sealed."""
    if not proposal.sealed_by:
        return proposal
    from cryptography.hazmat.primitives.ciphers.aead import AESSIV  # noqa: PLC0415 - slow to import

    keys = dict[tuple[bytes, bytes], bytes]()
    for tree in {tree for _, tree in proposal.sealed_by}:
        if tree not in ring.trees:
            return replace(proposal, content=b"")
        derived = ring.trees[tree].derive_keys([account for account, used in proposal.sealed_by if used == tree])
        keys |= {(account, tree): key for account, key in derived.items()}
    if len(keys) < len(proposal.sealed_by):
        return replace(proposal, content=b"", sealed_by=())
    content = AESSIV(_combine_keys(keys[source] for source in proposal.sealed_by)).decrypt(proposal.content, None)
    return replace(proposal, content=content, sealed_by=())


def _combine_keys(keys: Iterable[bytes]) -> bytes:
    return blake3(b"".join(keys)).digest()

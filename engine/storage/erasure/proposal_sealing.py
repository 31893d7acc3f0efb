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

    if (key := _derive_key(proposal, ring)) is None:
        is_missing = bool(list_missing_trees(proposal, ring))
        return replace(proposal, content=b"", rejection_reason=b"", sealed_by=proposal.sealed_by if is_missing else ())
    content = AESSIV(key).decrypt(proposal.content, None)
    reason = proposal.rejection_reason and AESSIV(key).decrypt(proposal.rejection_reason, [proposal.digest])
    return replace(proposal, content=content, rejection_reason=reason, sealed_by=())


def seal_reason(reason: bytes, proposal: Proposal, ring: KeyRing) -> bytes:
    """Return the reason for rejecting a stored proposal as it must be logged, which is empty if a key is gone."""
    if not (reason and proposal.sealed_by):
        return reason
    from cryptography.hazmat.primitives.ciphers.aead import AESSIV  # noqa: PLC0415 - slow to import

    return b"" if (key := _derive_key(proposal, ring)) is None else AESSIV(key).encrypt(reason, [proposal.digest])


def list_missing_trees(proposal: Proposal, ring: KeyRing) -> set[bytes]:
    """Return the ids of the key trees that encrypt a proposal, and that a ring does not have."""
    return {tree for _, tree in proposal.sealed_by if tree not in ring.trees}


def _derive_key(proposal: Proposal, ring: KeyRing) -> bytes | None:
    keys = dict[tuple[bytes, bytes], bytes]()
    for tree in {tree for _, tree in proposal.sealed_by}:
        if tree not in ring.trees:
            return None
        derived = ring.trees[tree].derive_keys([account for account, used in proposal.sealed_by if used == tree])
        keys |= {(account, tree): key for account, key in derived.items()}
    if len(keys) < len(proposal.sealed_by):
        return None
    return _combine_keys(keys[source] for source in proposal.sealed_by)


def _combine_keys(keys: Iterable[bytes]) -> bytes:
    return blake3(b"".join(keys)).digest()

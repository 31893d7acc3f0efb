"""A sealed proposal can be read only while the keys of all its accounts exist."""

import pytest
from msgspec.structs import replace

from engine.core.proposals import Proposal, ProposalKind
from engine.storage.erasure.key_ring import KeyRing
from engine.storage.erasure.key_tree import KeyTree
from engine.storage.erasure.proposal_sealing import open_proposal, seal_proposal

ANN, BOB, OTHER = (bytes([number]) * 16 for number in (1, 2, 3))
TREES = {ANN: KeyTree.generate(), BOB: KeyTree.generate()}
RING = KeyRing(TREES.values())
PLAIN = Proposal(b"i" * 16, ProposalKind.TRANSFERS, "cluster", "maker", (), b"digest", b"", b"pay Ann Miller")
SEALED = seal_proposal(PLAIN, {id: (tree.id, tree.derive_keys([id])[id]) for id, tree in TREES.items()})


def test_a_proposal_survives_the_erasure_of_another_account():
    assert b"Miller" not in SEALED.content
    assert open_proposal(SEALED, RING.without([OTHER])) == PLAIN


@pytest.mark.parametrize("account", TREES)
def test_the_erasure_of_any_of_its_accounts_erases_a_proposal(account):
    assert open_proposal(SEALED, RING.without([account])) == replace(PLAIN, content=b"")


def test_a_proposal_stays_sealed_while_a_tree_is_missing():
    assert open_proposal(SEALED, KeyRing([TREES[ANN]])) == replace(SEALED, content=b"")

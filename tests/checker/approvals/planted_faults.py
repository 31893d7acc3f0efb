"""Faults that can be planted in approvals, to show that seeds alone find them."""

from collections.abc import Mapping
from typing import Final

from msgspec.structs import replace

from engine.core.formats.records import AMOUNT
from engine.core.proposal_rules import _check_decision, update_proposals
from engine.core.proposals import ProposalChange
from engine.core.settings_change import ApplyProposal, BecomeCluster
from router.approvals.runner import CommandRunner

_RULES: Final = "engine.core.proposal_rules"
_UPDATE: Final = "engine.core.apply.batch.update_proposals"
_run: Final = CommandRunner.run


def _ignore_digest(proposal, settings, decision):
    return _check_decision(proposal, settings, replace(decision, digest=proposal.digest))


async def _forget_approved(_handlers):
    pass


async def _run_again_under_new_ids(runner, proposal, command, deadline_s, *, is_first_attempt):
    for transfer in () if is_first_attempt else command.transfers.transfers:
        if transfer.id.startswith(b"case"):
            transfer.id = transfer.id[::-1]
    return await _run(runner, proposal, command, deadline_s, is_first_attempt=is_first_attempt)


def _drop_at_restore(proposals, change, *arguments):
    return () if isinstance(change, BecomeCluster) else update_proposals(proposals, change, *arguments)


def _keep_outdated(proposals, change, *arguments):
    is_own = isinstance(change, ProposalChange | ApplyProposal)
    return update_proposals(proposals, change, *arguments) if is_own else proposals


def _add_only_new_trees(ring, other):
    return ring._replace([*ring.trees.values(), *(tree for id, tree in other.trees.items() if id not in ring.trees)])


def _limit_each_transfer(transfers, thresholds, **_):
    return transfers[:, AMOUNT] > thresholds


async def _keep_searching(*_):
    return set()


PLANTED_FAULTS: Final[Mapping[str, Mapping[str, object]]] = {
    "proposer-approves-itself": {f"{_RULES}.is_same_person": lambda *_: False},
    "approval-ignores-its-digest": {f"{_RULES}._check_decision": _ignore_digest},
    "routers-forget-approved-proposals": {
        "router.approvals.handlers.ProposalHandlers.finish_periodically": _forget_approved
    },
    "second-run-takes-new-ids": {"router.approvals.runner.CommandRunner.run": _run_again_under_new_ids},
    "restore-drops-proposals": {_UPDATE: _drop_at_restore},
    "restore-revives-a-revoked-grant": {_UPDATE: _keep_outdated},
    "redaction-destroys-no-key": {"engine.storage.erasure.key_file.KeyFile.destroy_keys": lambda *_: None},
    "merge-keeps-destroyed-keys": {"engine.storage.erasure.key_ring.KeyRing.merge": _add_only_new_trees},
    "proposal-is-logged-plain": {"engine.service.api.proposals.seal_proposal": lambda proposal, _: proposal},
    "threshold-limits-each-transfer": {"engine.access.owner_scope.mask_excess": _limit_each_transfer},
    "rename-needs-no-approval": {"engine.service.api.ledgers._is_first_group": lambda _: False},
    "lost-key-is-awaited": {"engine.service.erasure.key_exchange.KeyExchange.find_lost_trees": _keep_searching},
}
"""The replacements that plant each fault, by the dotted name of their target."""

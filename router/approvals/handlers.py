"""Serves Propose, DecideProposal and ListProposals, and finishes approved proposals in the background."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Any, Final

from google.protobuf.message import Message
from msgspec.structs import replace

from engine.access.callers import CallerIdentity, get_caller_identity
from engine.core.caller_names import PARTY_NAME_BYTES_MAX, name_approved_caller
from engine.core.proposal_rules import find_missing_right, may_see_dry_run
from engine.core.proposals import (
    ERASED,
    DecideProposal,
    FinishProposal,
    Proposal,
    ProposalChange,
    Proposals,
    ProposalState,
    decode_proposals,
)
from engine.core.settings_change import encode_change
from engine.payments.groups import PaymentCluster
from engine.peer.v1.peer_service_pb2 import ChangeProposalsRequest, ChangeProposalsResponse
from engine.process.capacities import PROPOSALS_RESOURCE
from engine.reading.page_tokens import invalid_token_error, make_token, read_token, resolve_page_size, token_arguments
from engine.reading.read_checks import require_transfer_id
from engine.rpc.faults import (
    PROPOSAL_KEY_MISSING,
    PROPOSAL_NOT_FOUND,
    CallFailed,
    Reason,
    invalid,
    outcome_unknown,
    refused,
)
from engine.rpc.groups.group_client import CALLER_KEY
from engine.rpc.grpc.server import UnaryHandler
from engine.settings.roles import UNAUTHENTICATED_PORT
from postingengine.v1 import admin_service_pb2 as api
from router.admin.replicas import now_s
from router.admin.settings import ClusterSettingsHandlers
from router.approvals.commands import (
    build_addition,
    describe_proposal,
    list_rights,
    normalize_request,
    read_request,
    require_reason,
)
from router.approvals.runner import CommandRunner
from router.directory import PLACEMENT_REFRESH_S, ClusterDirectory
from router.reading.fan_out import WAIT_WHILE_LED, CallerContext, GroupFanOut
from router.request_context import Handler, ServerContext, build_handlers

LOG: Final = logging.getLogger(__name__)

CHANGE_PROPOSALS: Final = "/engine.peer.v1.PeerService/ChangeProposals"
PAGE_SIZE_MAX: Final = 100
"""The most proposals in a response, which then fits in gRPC's default limit of 4 MiB."""
BACKGROUND_TIMEOUT_S: Final = 10.0
DRY_RUN_S_MAX: Final = 2.0
"""Timeout for the dry run of a proposal, so that an unavailable group does not hide the proposal itself."""
_PENDING_STATES: Final = (ProposalState.OPEN, ProposalState.APPROVED)
_NAME_TOO_LONG: Final = refused(
    Reason.REQUEST_INVALID,
    f"a proposer's name must have at most {PARTY_NAME_BYTES_MAX} bytes, so that the journal can hold both names of an "
    "approval: use a shorter name",
)


class ProposalHandlers:
    """Serves the RPCs of proposals. Use it only on the event loop."""

    def __init__(
        self,
        directory: ClusterDirectory,
        settings: ClusterSettingsHandlers,
        handlers: Mapping[str, UnaryHandler],
        cluster: PaymentCluster,
    ) -> None:
        """Take the router's PostingService handlers by RPC name, without their checks of the caller."""
        self._directory, self._cluster_id = directory, directory.config.cluster_id
        self._fan_out = GroupFanOut(directory.client, directory.replicas)
        self._runner = CommandRunner(directory, settings, handlers, cluster)

    def handlers(self) -> dict[str, Handler]:
        """Return the request handlers by RPC name."""
        by_name: dict[str, Callable[..., Awaitable[Message]]] = {
            "Propose": self._propose,
            "DecideProposal": self._decide,
            "ListProposals": self._list,
        }
        return {rpc: partial(self._serve, rpc, handler) for rpc, handler in by_name.items()}

    async def _serve(
        self, rpc: str, handler: Callable[..., Awaitable[Message]], data: bytes, context: ServerContext
    ) -> bytes:
        bound = partial(handler, get_caller_identity(context))
        return await build_handlers({rpc: bound}, self._directory.config.limits)[rpc](data, context)

    async def _propose(
        self, identity: CallerIdentity | None, request: api.ProposeRequest, caller: CallerContext
    ) -> api.ProposeResponse:
        if len(name := _get_name(identity)) > PARTY_NAME_BYTES_MAX:
            raise CallFailed(_NAME_TOO_LONG)
        normalize_request(request, name)
        has_codes = request.command.WhichOneof("request") in ("payments", "rename")
        ledger_numbers = await self._runner.read_ledger_numbers(caller.deadline_s) if has_codes else {}
        addition = build_addition(request, list_rights(request.command, ledger_numbers), name, self._cluster_id)
        # The check reads the ledger, so only an entitled caller gets its result. The first group denies any other.
        roles = self._directory.roles
        is_entitled = roles is not None and find_missing_right(roles, name, addition.proposal.rights) is None
        if is_entitled and not await self._read(caller, id=request.id):
            accounts = await self._runner.check(addition.proposal, request.command, "", caller.deadline_s)
            addition = replace(addition, accounts=tuple(sorted(accounts.union(addition.accounts))))
        proposal, _ = await self._change(request.id, addition, caller)
        if read_request(proposal, self._cluster_id) not in (None, request):
            message = "your earlier proposal with this id has other texts or another expiry: choose a new id"
            raise CallFailed(refused(Reason.PROPOSAL_DIFFERS, message))
        return api.ProposeResponse(proposal=describe_proposal(proposal, self._cluster_id))

    async def _decide(
        self, identity: CallerIdentity | None, request: api.DecideProposalRequest, caller: CallerContext
    ) -> api.DecideProposalResponse:
        name = _get_name(identity)
        require_transfer_id(request.id)
        if not request.decision:
            message = "decision is required: set it to approve or to reject"
            raise CallFailed(invalid(Reason.REQUEST_INVALID, message, field="decision"))
        approves = request.decision == api.PROPOSAL_DECISION_APPROVE
        require_reason(request.reason)
        if approves and request.reason:
            raise CallFailed(invalid(Reason.REQUEST_INVALID, "only a rejection can have a reason", field="reason"))
        for proposal in (
            await self._read(caller, id=request.id, viewer=name, states=[ProposalState.OPEN]) if approves else ()
        ):
            if proposal.digest == request.digest and (proposed := read_request(proposal, self._cluster_id)):
                await self._runner.check(proposal, proposed.command, name, caller.deadline_s)
        decision = DecideProposal(request.id, request.digest, name, approves, request.reason.encode() or None)
        proposal, is_new = await self._change(request.id, decision, caller)
        if proposal.state is ProposalState.APPROVED:
            try:
                proposal = await self._finish(proposal, caller.group_deadline_s, is_first_attempt=is_new)
            except CallFailed as error:
                message = (
                    "the proposal is approved, and its command takes effect once without any further request; repeat "
                    f"the approval to get its outcomes, which are not known yet: {error.fault.message}"
                )
                raise CallFailed(outcome_unknown(message)._replace(group=error.fault.group)) from error
        return api.DecideProposalResponse(proposal=describe_proposal(proposal, self._cluster_id))

    async def _list(
        self, identity: CallerIdentity | None, request: api.ListProposalsRequest, caller: CallerContext
    ) -> api.ListProposalsResponse:
        if request.id:
            require_transfer_id(request.id)
        size, arguments = min(resolve_page_size(request.page_size), PAGE_SIZE_MAX), token_arguments(request)
        before_number = read_token(request.page_token, arguments)[0] if request.page_token else 0
        if not isinstance(before_number, int) or before_number < 0:
            raise invalid_token_error()
        viewer = "" if identity is None or identity.is_member else identity.name
        proposals = await self._read(
            caller,
            size + 1,
            id=request.id,
            states=() if request.with_ended or request.id else _PENDING_STATES,
            viewer=viewer,
            before_number=before_number,
        )
        if request.id and not proposals:
            raise CallFailed(PROPOSAL_NOT_FOUND)
        described = [describe_proposal(proposal, self._cluster_id) for proposal in proposals[:size]]
        if request.id and self._shows_dry_run(proposals[0], viewer):
            until_s = min(caller.group_deadline_s, now_s() + DRY_RUN_S_MAX)
            if dry_run := await self._runner.predict(proposals[0], described[0].command, until_s):
                described[0].dry_run.CopyFrom(dry_run)
        return api.ListProposalsResponse(
            proposals=described,
            next_page_token=make_token(arguments, (proposals[size - 1].number,)) if len(proposals) > size else "",
        )

    def _shows_dry_run(self, proposal: Proposal, viewer: str) -> bool:
        if proposal.state is not ProposalState.OPEN or not proposal.content:
            return False
        roles = self._directory.roles
        return not viewer or (roles is not None and may_see_dry_run(roles, viewer, proposal))

    async def finish_periodically(self) -> None:
        """Until cancelled, run the approved proposals that a router has left unfinished, and expire due proposals."""
        while self._directory.config.standby is None:
            await asyncio.sleep(PLACEMENT_REFRESH_S)
            try:
                # The replicas report pending proposals, so a cluster without them pays for no request.
                if self._directory.reports_resource(self._directory.groups[0], PROPOSALS_RESOURCE):
                    caller = CallerContext(now_s() + BACKGROUND_TIMEOUT_S)
                    approved = await self._read(caller, PAGE_SIZE_MAX, states=[ProposalState.APPROVED])
                    await asyncio.gather(*map(self._finish_in_background, approved))
            except CallFailed as error:
                LOG.info("the check of pending proposals is postponed: %s", error)
            except Exception:  # Keep the loop alive, because the next response may be valid.
                LOG.exception("approved proposals could not be finished; if this repeats, report it as a bug")

    async def _finish_in_background(self, proposal: Proposal) -> None:
        try:
            await self._finish(proposal, now_s() + BACKGROUND_TIMEOUT_S, is_first_attempt=False)
        except CallFailed as error:
            LOG.warning("the approved proposal %s has not finished, and will be retried: %s", proposal.id.hex(), error)

    async def _finish(self, proposal: Proposal, deadline_s: float, *, is_first_attempt: bool) -> Proposal:
        """Run an approved proposal, log its outcomes, and return its final state. Raises `CallFailed`."""
        if proposal.sealed_by:
            raise CallFailed(PROPOSAL_KEY_MISSING)
        if (request := read_request(proposal, self._cluster_id)) is None:
            finish = FinishProposal(proposal.id, proposal.digest, False, (ERASED,))
        else:
            finish = await self._runner.run(proposal, request.command, deadline_s, is_first_attempt=is_first_attempt)
        name = name_approved_caller(proposal.name_proposer(self._cluster_id), proposal.name_decider(self._cluster_id))
        return (await self._change(proposal.id, finish, CallerContext(deadline_s, ((CALLER_KEY, name),))))[0]

    async def _change(self, id: bytes, change: ProposalChange, caller: CallerContext) -> tuple[Proposal, bool]:
        """Have the first group log a change. Return its proposal, and whether it is new. Raises `CallFailed`."""
        response = await self._call(caller, ChangeProposalsRequest(change=encode_change(change), id=id, count_max=1))
        return decode_proposals(response.proposals)[0], response.is_new

    async def _read(self, caller: CallerContext, count_max: int = 1, **filters: Any) -> Proposals:
        response = await self._call(caller, ChangeProposalsRequest(count_max=count_max, **filters))
        return decode_proposals(response.proposals)

    async def _call(self, caller: CallerContext, request: ChangeProposalsRequest) -> ChangeProposalsResponse:
        request.cluster_id, request.group = self._cluster_id, self._directory.groups[0]
        data = request.SerializeToString()
        response = await self._fan_out.call_leader(request.group, CHANGE_PROPOSALS, data, caller, WAIT_WHILE_LED)
        return ChangeProposalsResponse.FromString(response)


def _get_name(identity: CallerIdentity | None) -> str:
    if identity is None:
        raise CallFailed(UNAUTHENTICATED_PORT)
    return identity.name

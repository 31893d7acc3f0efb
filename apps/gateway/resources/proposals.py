"""Operations on proposals, which are requests that wait for a second caller's approval.

A proposal contains an ordinary request. That request's own handler parses it, but with a client that stops
the handler at its write, so that every write has only one parser.
"""

import copy
from collections.abc import Sequence
from typing import Any, Final, NoReturn, cast

import msgspec
from starlette.routing import compile_path

from apps.gateway import proposal_types
from apps.gateway.decoding import decode_body
from apps.gateway.incoming import IncomingRequest
from apps.gateway.inputs import Input
from apps.gateway.operations import Call, build_operation, parse_path_id
from apps.gateway.outputs import Problem
from apps.gateway.problems import ProblemError, build_problem, get_problem, invalid_field, quote_value
from apps.gateway.resources import accounts, books, payments, posting
from postingengine import AsyncClient, InvalidRequest, Proposal, ProposalState, Transfer, Unlock
from postingengine.common.spelling import MisspelledField, format_id, format_time, parse_id

_PROPOSABLE: Final = [
    (compile_path(operation.path)[0], operation)
    for module in (posting, payments, accounts, books)
    for operation in module.OPERATIONS
    if operation.role in ("post", "accounts", "unlock") and not operation.path.startswith("/v1/dry-runs/")
]
_READS: Final = frozenset({"accounts", "book_settings", "chain", "ledgers", "payment", "transfers"})


class _WriteReached(Exception):
    """Ends a handler with the write that it would have sent."""

    def __init__(self, command: Any, *, is_batch: bool = False, body: Input | None = None) -> None:
        self.command, self.is_batch, self.body = command, is_batch, body


class _StoppingClient:
    """Takes the place of a client. It forwards the reads that it knows, and never sends a write."""

    def __init__(self, client: AsyncClient) -> None:
        self._client = client

    def __getattr__(self, name: str) -> Any:
        if name not in _READS:
            raise AttributeError(f"a proposed request cannot call {name}")
        return getattr(self._client, name)

    async def post(self, *arguments: Any, balances: bool, **fields: Any) -> NoReturn:
        raise _WriteReached(Transfer(*arguments, **fields))

    async def post_batch(self, transfers: Sequence[Transfer], *, strict_order: bool, **_: object) -> NoReturn:
        if strict_order:
            raise invalid_field("strict_order", "cannot be proposed: propose a chain instead")
        raise _WriteReached(transfers, is_batch=True)

    async def unlock_period(self, first_day: Any, **_: object) -> NoReturn:
        raise _WriteReached(Unlock(first_day))

    async def post_chain(self, command: object, **_: object) -> NoReturn:
        raise _WriteReached(command)

    post_transfer = create_account = create_accounts = update_account = post_chain


async def create_proposal(call: Call, body: proposal_types.NewProposal) -> proposal_types.Proposal:
    """Propose a request.

    Nothing changes until another caller approves the proposal. The caller needs the request's roles, with or without
    approval. A payment, commit, release or refund gets its transfers when it is approved.
    """
    id = call.choose_id(body.id)
    try:
        write = await _parse_request(call, body.path, msgspec.json.encode(body.body))
    except (ProblemError, MisspelledField) as error:
        raise _locate_in_body(get_problem(error)) from None
    try:
        proposal = await call.session.client.propose(
            write.command, id=id, reason=body.reason, expires_after_s=body.expires_after_s, independent=write.is_batch
        )
    except InvalidRequest as fault:
        if fault.field in ("", *body.__struct_fields__):
            raise
        raise _locate_in_body(payments.respell_field(call.session.describe_fault(fault), write.body).problem) from None
    return _render_proposal(proposal)


def _locate_in_body(problem: Problem) -> ProblemError:
    if problem.field != "path":
        problem.field = f"body.{problem.field}" if problem.field else "body"
    return ProblemError(problem)


async def _parse_request(call: Call, path: str, body: bytes) -> _WriteReached:
    for pattern, operation in _PROPOSABLE:
        if (match := pattern.fullmatch(path)) is not None:
            session = copy.copy(call.session)
            session.client = cast(AsyncClient, _StoppingClient(call.session.client))
            request = IncomingRequest({"headers": (), "path_params": match.groupdict()}, call.request.receive)
            proposed, fields = Call(session, request, parse_path_id(request)), decode_body(body, operation.input_type)
            if operation.translate is not None:
                payment = await operation.translate(proposed, fields)
                parse_id(payment.id, "id")  # The server's fault would seem to be about the proposal's own id.
                if not payment.ledger:  # Without its ledger, a proposal needs the roles for all ledgers.
                    payment.ledger = (await call.session.client.payment(proposed.path_id)).ledger
                return _WriteReached(payment, body=fields)
            try:
                await operation.handler(proposed, fields)
            except _WriteReached as write:
                return write
    advice = "must be the path of a POST that posts, changes accounts or unlocks a period, such as /v1/transfers"
    raise invalid_field("path", f"{advice}; got {quote_value(path)}")


async def list_proposals(call: Call, query: proposal_types.ProposalQuery) -> proposal_types.ProposalList:
    """List the open proposals.

    A caller sees its own proposals and those that it may decide. With the `audit` role for all ledgers, it sees all.
    """
    listed = await call.session.client.proposals(with_ended=query.with_ended)
    return proposal_types.ProposalList(list(map(_render_proposal, listed)), has_more=False)


async def get_proposal(call: Call, _: Input) -> proposal_types.Proposal:
    """Read a proposal with its dry run."""
    return _render_proposal(await call.session.client.proposal(call.path_id))


async def approve_proposal(call: Call, body: proposal_types.Decision) -> proposal_types.Proposal:
    """Approve another caller's proposal.

    Its request then runs once. If the ledger refuses any item, the status is 422. The request needs the `approve`
    role, and no id, because repeating it returns the same outcomes.
    """
    proposal = await call.session.client.approve(call.path_id, body.digest)
    if proposal.state is not ProposalState.DONE:
        detail = f"The proposal is approved, and its items have the outcomes {', '.join(proposal.outcomes)}."
        raise ProblemError(build_problem(422, "PROPOSAL_REFUSED", detail))
    return _render_proposal(proposal)


async def reject_proposal(call: Call, body: proposal_types.Rejection) -> proposal_types.Proposal:
    """Reject a proposal.

    The request needs the `approve` role, unless the proposer withdraws its own proposal.
    """
    return _render_proposal(await call.session.client.reject(call.path_id, body.digest, reason=body.reason))


def _render_proposal(proposal: Proposal) -> proposal_types.Proposal:
    return proposal_types.Proposal(
        format_id(proposal.id),
        proposal.digest,
        cast(Any, str(proposal.state)),
        proposal.kind,
        proposal.proposer,
        format_time(proposal.proposed_at),
        format_time(proposal.expires_at),
        proposal.reason or None,
        list(map(dict, proposal.items)),
        proposal.decider or None,
        format_time(proposal.decided_at) if proposal.decider else None,
        list(proposal.outcomes),
        list(proposal.replayed_items),
        proposal.rejection_reason or msgspec.UNSET,
        list(map(dict, proposal.dry_run)) or msgspec.UNSET,
    )


OPERATIONS: Final = (
    build_operation("POST", "/v1/proposals", create_proposal, 201),
    build_operation("GET", "/v1/proposals", list_proposals, own_role="approve"),
    build_operation("GET", "/v1/proposals/{proposal}", get_proposal, own_role="approve"),
    build_operation("POST", "/v1/proposals/{proposal}/approve", approve_proposal, takes_key=False, own_role="approve"),
    build_operation("POST", "/v1/proposals/{proposal}/reject", reject_proposal, takes_key=False, own_role="approve"),
)

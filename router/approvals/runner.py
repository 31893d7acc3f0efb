"""Runs the command of an approved proposal through the router's own handlers."""

from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from typing import Any, Final, cast
from uuid import UUID

from google.protobuf.message import Message

from engine.access.authorization import AccessControl
from engine.access.caller_limits import CallerLimits, CallerRules
from engine.access.callers import CallerIdentity, bind_to_caller
from engine.config import requires_tls
from engine.core.caller_names import name_approved_caller
from engine.core.formats.records import Words
from engine.core.outcomes import Outcome, took_effect
from engine.core.proposals import FinishProposal, Proposal, ProposalKind, Right
from engine.core.roles import Grant, Policy, Role, Roles
from engine.messages.batch import batch_from_request
from engine.messages.row_results import RowResult
from engine.payments.caller_session import CallerSession
from engine.payments.dry_run import DryRun
from engine.payments.groups import PaymentCluster
from engine.payments.handlers import PaymentHandlers
from engine.payments.results import build_result
from engine.peer.v1.peer_service_pb2 import ChangeLedgersRequest, ChangeLedgersResponse
from engine.rpc.faults import (
    FAILED_PRECONDITION,
    INVALID_ARGUMENT,
    NOT_FOUND,
    PERMISSION_DENIED,
    CallFailed,
    Fault,
    Logged,
    Reason,
    fault_from_status,
    fault_to_status,
    outcome_unknown,
    unavailable,
)
from engine.rpc.groups.group_client import CALLER_KEY
from engine.rpc.grpc.server import Context, UnaryHandler
from engine.rpc.read_batches.internal_reads import InternalContext
from engine.settings.books import BookChanges
from engine.settings.ledgers import LedgerChanges
from engine.settings.roles import RoleChanges
from postingengine.common.spelling import format_id
from postingengine.v1 import admin_service_pb2 as admin
from postingengine.v1 import posting_service_pb2 as posting
from postingengine.v1.payment_pb2 import PaymentResult, PostPaymentsRequest, PostPaymentsResponse
from postingengine.v1.transfer_pb2 import Transfer
from postingengine.v1.types_pb2 import Ledger
from router.admin.settings import ClusterSettingsHandlers
from router.directory import ClusterDirectory
from router.reading.fan_out import CallerContext
from router.request_context import build_handlers

APPLIED: Final = "APPLIED"
"""The outcome of a change of settings that has taken effect."""
_RPCS: Final[Mapping[ProposalKind, tuple[str, Any]]] = {
    ProposalKind.TRANSFERS: ("PostTransfers", posting.PostTransfersResponse),
    ProposalKind.PAYMENTS: ("PostPayments", PostPaymentsResponse),
    ProposalKind.NEW_ACCOUNTS: ("CreateAccounts", posting.CreateAccountsResponse),
    ProposalKind.ACCOUNT_UPDATES: ("UpdateAccounts", posting.UpdateAccountsResponse),
}
_FINAL_CODES: Final = frozenset({INVALID_ARGUMENT, NOT_FOUND, FAILED_PRECONDITION, PERMISSION_DENIED})


class CommandRunner:
    """Checks and runs proposed commands. Its methods raise `CallFailed`. Use it only on the event loop."""

    def __init__(
        self,
        directory: ClusterDirectory,
        settings: ClusterSettingsHandlers,
        handlers: Mapping[str, UnaryHandler],
        cluster: PaymentCluster,
    ) -> None:
        """Take the router's PostingService handlers by RPC name, without their checks of the caller."""
        self._directory, self._settings, self._handlers, self._cluster = directory, settings, handlers, cluster
        reads: dict[str, Any] = {"ReadDays": settings.ReadDays, "ReadBookSettings": settings.ReadBookSettings}
        self._calendar_handlers = cast(dict[str, UnaryHandler], build_handlers(reads, directory.config.limits))
        """The reads that the dry run of a transfer with a value date needs, which every role allows."""

    async def read_ledger_numbers(self, deadline_s: float) -> dict[str, int]:
        """Return the number of each ledger by its code."""
        return {ledger.code: ledger.ledger for ledger in await self._read_ledgers(deadline_s)}

    async def _read_ledgers(self, deadline_s: float) -> Sequence[Ledger]:
        data = await self._handlers["ListLedgers"](b"", cast(Context, InternalContext(deadline_s)))
        return posting.ListLedgersResponse.FromString(data).ledgers

    async def check(
        self, proposal: Proposal, command: admin.ProposedCommand, approver: str, deadline_s: float
    ) -> set[bytes]:
        """Fail if a command could get no outcome now. `approver` is empty for a new proposal.

        Return the accounts that a new proposal's payments would touch, because a commit or a refund names none.
        """
        proposer, accounts = proposal.name_proposer(self._directory.config.cluster_id), set[bytes]()
        if proposal.kind is ProposalKind.ROLES:
            await self._predict_roles(command.roles, proposer, approver, deadline_s)
        elif proposal.kind is ProposalKind.PAYMENTS and not approver:
            request = PostPaymentsRequest(payments=command.payments.payments, dry_run=True)
            for result in await self._post(proposal, request, proposer, deadline_s):
                if result.HasField("fault") and (fault := fault_from_status(result.fault)):
                    raise CallFailed(fault)
                accounts.update(UUID(id).bytes for leg in result.legs for id in (leg.debit, leg.credit))
        return accounts

    async def predict(
        self, proposal: Proposal, command: admin.ProposedCommand, deadline_s: float
    ) -> admin.ProposalDryRun | None:
        """Return what an approval would do now, or None if the command's own fields show that. Never raises a fault."""
        proposer = proposal.name_proposer(self._directory.config.cluster_id)
        try:
            match proposal.kind:
                case ProposalKind.ROLES:
                    return admin.ProposalDryRun(
                        roles=await self._predict_roles(command.roles, proposer, "", deadline_s)
                    )
                case ProposalKind.PAYMENTS:
                    dry_run = PostPaymentsRequest(payments=command.payments.payments, dry_run=True)
                    return admin.ProposalDryRun(results=await self._post(proposal, dry_run, proposer, deadline_s))
                case ProposalKind.TRANSFERS:
                    context, request = cast(Context, InternalContext(deadline_s)), command.transfers
                    session = CallerSession(self._bind(proposal, proposer), context, deadline_s)
                    batch = batch_from_request(posting.PostTransfersRequest(transfers=request.transfers))
                    results = await DryRun(session, context).predict(batch)
                    ledgers = {ledger.ledger: ledger for ledger in await self._read_ledgers(deadline_s)}
                    describe = partial(_describe_prediction, ledgers)
                    return admin.ProposalDryRun(
                        results=map(describe, request.transfers, batch.words, results, strict=True)
                    )
        except CallFailed as error:
            return admin.ProposalDryRun(fault=fault_to_status(error.fault))
        except Exception as error:
            fault = unavailable(Reason.NOT_READY, f"the dry run has failed, so read the proposal again: {error}")
            return admin.ProposalDryRun(fault=fault_to_status(fault))
        return None

    async def _predict_roles(
        self, request: admin.ChangeRolesRequest, proposer: str, approver: str, deadline_s: float
    ) -> admin.ChangeRolesRequest:
        arguments = self._settings.build_change_arguments(CallerContext(deadline_s))
        changes = RoleChanges(*arguments, CallerIdentity(proposer, is_member=False), approver)
        return await changes.predict(request, can_enforce=requires_tls(self._directory.config))

    async def run(
        self, proposal: Proposal, command: admin.ProposedCommand, deadline_s: float, *, is_first_attempt: bool
    ) -> FinishProposal:
        """Run an approved command, and return its outcomes. Fail if any outcome is still unknown."""
        proposer = proposal.name_proposer(self._directory.config.cluster_id)
        name = name_approved_caller(proposer, proposal.name_decider(self._directory.config.cluster_id))
        request = getattr(command, proposal.kind)
        try:
            if proposal.kind not in _RPCS:
                await self._change_settings(proposal, command, CallerContext(deadline_s, ((CALLER_KEY, name),)))
                return FinishProposal(proposal.id, proposal.digest, True, (APPLIED,))
            request.attempt = 1 if is_first_attempt else 2
            results = await self._post(proposal, request, name, deadline_s)
        except CallFailed as error:
            return FinishProposal(proposal.id, proposal.digest, False, (_name_final_fault(error.fault),))
        outcomes = tuple(
            Outcome(result.outcome).name if result.outcome else _name_final_fault(fault_from_status(result.fault))
            for result in results
        )
        is_done = all(took_effect(result.outcome) for result in results)
        replayed_items = tuple(index for index, result in enumerate(results) if result.replayed)
        return FinishProposal(proposal.id, proposal.digest, is_done, outcomes, replayed_items)

    async def _post(self, proposal: Proposal, request: Message, name: str, deadline_s: float) -> Sequence[Any]:
        """Send a request as a caller that has only the proposal's rights, and return the result of each item."""
        (rpc, response_type), context = _RPCS[proposal.kind], cast(Context, InternalContext(deadline_s))
        response = await self._bind(proposal, name)[rpc](request.SerializeToString(), context)
        return list(response_type.FromString(response).results)

    def _bind(self, proposal: Proposal, name: str) -> dict[str, UnaryHandler]:
        """Return handlers by RPC name that serve each call as a caller that has only the proposal's rights."""
        config = self._directory.config
        roles = _build_roles(name, proposal.rights)
        rules = CallerRules(AccessControl(config.cluster_id, lambda: roles), CallerLimits(config.limits))
        payments = PaymentHandlers(config.limits, self._cluster)
        handlers = bind_to_caller({**self._handlers, **payments.handlers()}, name, rules) | self._calendar_handlers
        payments.connect(self._handlers, handlers)
        return handlers

    async def _change_settings(self, proposal: Proposal, command: admin.ProposedCommand, caller: CallerContext) -> None:
        """Have every group log a change of roles, an unlock or a ledger's new code."""
        cluster_id, groups, send = self._settings.build_change_arguments(caller)

        async def send_for_proposal(group: int, request: ChangeLedgersRequest) -> ChangeLedgersResponse | Fault:
            if group == groups[0]:
                request.proposal, request.proposal_digest = proposal.id, proposal.digest
            return await send(group, request)

        result: admin.ChangeRolesResponse | admin.BookSettings | admin.RenameLedgerResponse
        if proposal.kind is ProposalKind.UNLOCK:
            books = BookChanges(cluster_id, groups, send_for_proposal)
            result = (
                await books.finish_change() if proposal.is_applied else (await books.unlock(command.unlock)).settings
            )
        elif proposal.kind is ProposalKind.RENAME:
            ledgers = LedgerChanges(cluster_id, groups, send_for_proposal)
            result = await (ledgers.finish_rename if proposal.is_applied else ledgers.rename)(command.rename)
        else:
            proposer = CallerIdentity(proposal.name_proposer(cluster_id), is_member=False)
            roles = RoleChanges(cluster_id, groups, send_for_proposal, proposer, proposal.name_decider(cluster_id))
            result = await (roles.finish_change() if proposal.is_applied else roles.change(command.roles))
            await self._directory.refresh()
        for group in result.unreachable:
            message = f"group {group.group} does not have the change yet: {group.fault.message}"
            raise CallFailed(outcome_unknown(message)._replace(group=group.group))


def _build_roles(name: str, rights: Iterable[Right]) -> Roles:
    """Return roles that give one caller some rights, and the reads that a payment needs in their ledgers."""
    grants = {Grant(name, granted, ledger) for role, ledger in rights for granted in (role, Role.READ)}
    return Roles(1, Policy.ENFORCED, tuple(sorted(grants)))


def _name_final_fault(fault: Fault | None) -> str:
    """Return the reason of a fault that no retry can change. Raises `CallFailed` for any other fault."""
    if fault is None:
        raise CallFailed(outcome_unknown("an item has no outcome yet"))
    is_final = fault.code in _FINAL_CODES and fault.logged is Logged.NO and fault.retry_after_ms is None
    if not is_final or fault.reason in (Reason.CLUSTER_DIFFERS, Reason.STANDBY, Reason.NOT_A_MEMBER):
        raise CallFailed(fault)
    return fault.reason


def _describe_prediction(
    ledgers: Mapping[int, Ledger], transfer: Transfer, row: Words, result: RowResult
) -> PaymentResult:
    """Return the predicted result of a transfer in the form of a payment with one leg."""
    if result.fault is not None:
        return PaymentResult(id=format_id(transfer.id), fault=fault_to_status(result.fault))
    ledger = ledgers.get(transfer.ledger, Ledger(code=str(transfer.ledger)))
    described = build_result(cast(Any, ledger), row.tobytes(), [result])
    described.id, described.outcome = format_id(transfer.id), cast(Any, result.outcome)
    return described

"""The client's methods for commands that need a second caller's approval."""

from abc import abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, cast

from postingengine.accounts import Account, AccountUpdate
from postingengine.common import wire
from postingengine.common.faults import Fault, invalid, wrong_type
from postingengine.common.ids import Id, as_id
from postingengine.common.ledgers import Ledger
from postingengine.common.payments import Payment
from postingengine.common.rows import Flag
from postingengine.common.transfers import Transfer
from postingengine.days import format_day
from postingengine.faults import copy_with_ids, each
from postingengine.ids import new_id
from postingengine.messages import account_message, transfer_message, update_message, whole
from postingengine.payment_messages import encode_payments
from postingengine.posting import Posting
from postingengine.proposals import Proposal, Unlock, decode_proposal, encode_decision
from postingengine.sending.retry import Attempts
from postingengine.transfers import pack_transfers
from postingengine.v1 import admin_service_pb2 as admin
from postingengine.v1 import payment_pb2 as api

type Command = (
    Transfer
    | Payment
    | Account
    | AccountUpdate
    | Sequence[Transfer]
    | Sequence[Payment]
    | Sequence[Account]
    | Sequence[AccountUpdate]
    | Unlock
    | admin.ChangeRolesRequest
    | api.Payment
)


class Approvals(Posting):
    """The methods for proposals, which need a secure cluster and a router."""

    @abstractmethod
    def _start_attempts(self, timeout_s: float | None, *, changes: bool) -> Attempts:
        """Return the attempts of one call."""

    @abstractmethod
    async def ledgers(self, *, timeout_s: float | None = None) -> Mapping[int, Ledger]:
        """Read all ledgers, and return them by ledger number."""

    @abstractmethod
    async def _find_ledger(self, name: str | int, deadline_s: float) -> Ledger:
        """Return the ledger with a code or a number."""

    async def propose(
        self,
        command: Command,
        *,
        id: Id | None = None,
        reason: str = "",
        expires_after_s: int = 0,
        independent: bool = False,
        timeout_s: float | None = None,
    ) -> Proposal:
        """Store a command until another caller approves or rejects it, and return its `Proposal`.

        - `command`: a `Transfer`, `Payment`, `Account` or `AccountUpdate`, a list of one of these kinds, an `Unlock`,
          or a `ChangeRolesRequest` or `Payment` of the gRPC API.
        - `id`: the idempotency key of the proposal. The default is a new id. The command keeps its own ids.
        - `reason`: one line for the approver.
        - `expires_after_s`: how long the proposal stays open. The default is one day, and the maximum 30 days.
        - `independent`: whether a list of transfers is a batch, as in `post_batch`. By default it is one chain.

        The caller needs the command's roles, with or without approval. Raises `Fault`. A retry with the id in
        `Fault.ids` is safe.
        """
        request = admin.ProposeRequest(
            id=as_id(new_id() if id is None else id),
            reason=reason,
            expires_after_s=whole(expires_after_s, "expires_after_s", (1 << 32) - 1),
            command=await self._encode_command(command, self._admit_post(timeout_s), is_chain=not independent),
        )
        return await self._change_proposal(wire.PROPOSE, request, admin.ProposeResponse, timeout_s)

    async def approve(self, id: Id, digest: str, *, timeout_s: float | None = None) -> Proposal:
        """Approve another caller's proposal, run its command once, and return the ended `Proposal`.

        `digest` is that of the proposal that you have read. Needs the role `approve`. A refusal of the command is
        returned, not raised, so check that the state is `DONE`. Raises `Fault` otherwise. A retry is safe.
        """
        request = encode_decision(id, digest, approves=True)
        return await self._change_proposal(wire.DECIDE_PROPOSAL, request, admin.DecideProposalResponse, timeout_s)

    async def reject(self, id: Id, digest: str, *, reason: str = "", timeout_s: float | None = None) -> Proposal:
        """Reject a proposal, or withdraw your own.

        `reason` is one line for the proposer and for auditors. The other arguments and the errors are those of
        `approve`.
        """
        request = encode_decision(id, digest, approves=False, reason=reason)
        return await self._change_proposal(wire.DECIDE_PROPOSAL, request, admin.DecideProposalResponse, timeout_s)

    async def proposal(self, id: Id, *, timeout_s: float | None = None) -> Proposal:
        """Read one proposal with its dry run.

        Raises `NotFound` unless you have made it, may decide it, or audit all ledgers.
        """
        return (await self._list_proposals(admin.ListProposalsRequest(id=as_id(id)), timeout_s))[0]

    async def proposals(self, *, with_ended: bool = False, timeout_s: float | None = None) -> list[Proposal]:
        """Read the open and running proposals that you may see, newest first. `with_ended` adds the last 1000
        others."""
        return await self._list_proposals(admin.ListProposalsRequest(with_ended=with_ended), timeout_s)

    async def _list_proposals(self, request: admin.ListProposalsRequest, timeout_s: float | None) -> list[Proposal]:
        messages = list[admin.Proposal]()
        while True:
            attempts = self._start_attempts(timeout_s, changes=False)
            page = admin.ListProposalsResponse.FromString(
                await attempts.call(wire.LIST_PROPOSALS, request.SerializeToString())
            )
            messages += page.proposals
            if not page.next_page_token:
                ledgers = await self.ledgers(timeout_s=timeout_s)
                return [decode_proposal(message, ledgers) for message in messages]
            request.page_token = page.next_page_token

    async def _change_proposal(
        self,
        path: str,
        request: admin.ProposeRequest | admin.DecideProposalRequest,
        response_type: type[admin.ProposeResponse | admin.DecideProposalResponse],
        timeout_s: float | None,
    ) -> Proposal:
        ledgers = await self.ledgers(timeout_s=timeout_s)  # A failed read must not hide the result of the change.
        try:
            data = await self._start_attempts(timeout_s, changes=True).call(path, request.SerializeToString())
        except Fault as fault:
            raise copy_with_ids(fault, [request.id]) from None
        return decode_proposal(response_type.FromString(data).proposal, ledgers)

    async def _encode_command(self, command: Command, deadline_s: float, *, is_chain: bool) -> admin.ProposedCommand:
        if isinstance(command, Unlock):
            return admin.ProposedCommand(unlock={"date": format_day(command.first_day, "first_day")})
        if isinstance(command, admin.ChangeRolesRequest):
            return admin.ProposedCommand(roles=command)
        items: list[Any] = list(command) if isinstance(command, Sequence) else [command]
        if not items:
            raise invalid("command is empty: propose at least one item", "command")
        if all(isinstance(item, Transfer) for item in items):
            transfers, amounts, ledgers = await self._resolve_transfers(items, deadline_s)
            pack_transfers(transfers, amounts, ledgers)  # This checks every field.
            messages = [
                transfer_message(
                    replace(transfer, amount=amount, ledger=ledger),
                    is_linked=Flag.LINKED in transfer.flags or (is_chain and index < len(items) - 1),
                )
                for index, (transfer, amount, ledger) in enumerate(zip(transfers, amounts, ledgers, strict=True))
            ]
            return admin.ProposedCommand(transfers={"transfers": messages})
        if (is_message := isinstance(command, api.Payment)) or all(isinstance(item, Payment) for item in items):
            find_ledger = partial(self._find_ledger, deadline_s=deadline_s)
            payments = items if is_message else await encode_payments(items, find_ledger)
            return admin.ProposedCommand(payments={"payments": payments})
        if all(isinstance(item, Account) for item in items):
            accounts = each(account_message, *await self._resolve_items(cast(list[Account], items), deadline_s))
            return admin.ProposedCommand(new_accounts={"accounts": accounts})
        if all(isinstance(item, AccountUpdate) for item in items):
            updates = each(update_message, *await self._resolve_items(cast(list[AccountUpdate], items), deadline_s))
            return admin.ProposedCommand(account_updates={"updates": updates})
        message = (
            f"command must hold transfers, payments, accounts or account updates of one kind; got {command!r:.100}"
        )
        raise wrong_type(message, "command")

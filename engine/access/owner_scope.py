"""Decides which accounts and transfers a caller may use, if one of its grants is limited to an owner.

**The problem.** A transfer can touch accounts in several groups, and no single node knows all of their owners. The
ledger rules know no callers at all, and each of their refusals is stored.

**The steps.**

1. `AccessControl` ignores grants for owners in all of its own checks. Every path that knows nothing of owners therefore
   denies such a caller, and a node sends the caller to a router.
2. A router gives the call an `OwnerScope` if the RPC has a rule (`engine.access.owner_rules`), or for a batch of
   transfers (`OwnerScope.find_denied_transfers`).
3. The scope looks up the accounts' owners, and denies the request before the router claims an id or sends a step.

**The invariant.** An owner never changes, so a check stays true until its request is logged. An account or transfer
that no grant covers gets the same denial as one that does not exist.

**After a crash.** Nothing needs recovery, because a router only caches owners.

**Example.** The card service may post for the owner "cards", and may credit the owner "fees". It pays a fee from a card
account. The reversal of that fee is denied, because its money would leave the account of "fees".
"""

from collections.abc import Awaitable, Callable, Sequence
from typing import Final, TypeAlias

import numpy as np
import numpy.typing as npt
from google.protobuf.message import Message

from engine.access.authorization import FORCE_FLAGS_MASK, UNLIMITED_AMOUNT, AccessControl, OwnerRights
from engine.access.grant_advice import build_approval_fault
from engine.access.owner_directory import OWNER_SHIFT, Keys, OwnerDirectory
from engine.access.reservation_sides import ReadCallers, ReservationSides
from engine.access.thresholds import AllowedAmounts, Amounts, mask_excess
from engine.core.conditions import CONDITION_FLAGS
from engine.core.formats.records import (
    AMOUNT,
    DEBIT,
    FLAGS_SHIFT,
    FOLLOWED,
    ID,
    LAST_WORD,
    LEDGER,
    Flag,
    Kind,
    Words,
    extract_kinds,
)
from engine.core.formats.words import LOW_32_MASK, Mask
from engine.core.outcomes import Outcome
from engine.core.roles import ALL_LEDGERS, Policy, Role
from engine.rpc.faults import NOT_FOUND, CallFailed, Fault, Logged, fault_from_status, with_item_index
from engine.rpc.read_batches.internal_reads import read_when_admitted
from postingengine.common.id_bytes import ID_BYTES
from postingengine.v1.posting_service_pb2 import GetTransfersRequest, GetTransfersResponse, TransferAnswer
from postingengine.v1.transfer_pb2 import Transfer

ConfirmOriginals: TypeAlias = Callable[[Words, float], Awaitable[Mask]]
"""A function that returns, by a deadline, which dependent transfers certainly name the accounts of their originals."""

HIDDEN_CONFLICT: Final = Outcome.ID_REUSED_WITH_DIFFERENT_DEBIT_ACCOUNT
"""The only conflict that a limited caller gets for an id that another owner uses."""
_TELLING_CONFLICTS: Final = (
    Outcome.ID_REUSED_WITH_DIFFERENT_KIND,
    Outcome.ID_REUSED_WITH_DIFFERENT_LEDGER,
    Outcome.ID_REUSED_WITH_DIFFERENT_DEBIT_ACCOUNT,
    Outcome.ID_REUSED_WITH_DIFFERENT_CREDIT_ACCOUNT,
    Outcome.ID_REUSED_WITH_DIFFERENT_CHAIN,
)
"""The conflicts that a transfer between other accounts can cause. Later fields are compared only for equal accounts."""
_IS_TELLING_CONFLICT: Final = np.isin(np.arange(1 << 16), _TELLING_CONFLICTS)
_BALANCING_CREDIT: Final = np.uint64(Flag.BALANCING_CREDIT) << FLAGS_SHIFT
_PAYER: Final = "the account that the money would leave, or that account does not exist"
_PAYEE: Final = "the account that the money would reach, or that account does not exist"
_PAYEE_BALANCE: Final = "the account that the money would reach, whose balance BALANCING_CREDIT would reveal"
_ORIGINAL: Final = "the original transfer, or no transfer with that id and these accounts exists"
_RESERVATION: Final = "the account that a reservation credits, which it needs because another side has placed it"
_REMEDIES: Final = {
    _PAYEE_BALANCE: "post a fixed amount instead",
    _RESERVATION: "ask that side to end the reservation",
}


def is_condition_message(transfer: Transfer) -> bool:
    """Return whether a stored transfer is a condition (`engine.core.conditions`)."""
    return sum(transfer.flags) & CONDITION_FLAGS == CONDITION_FLAGS


class OwnerScope:
    """The accounts that one call may use in one role, through grants for owners or for whole ledgers."""

    def __init__(
        self, access: AccessControl, directory: OwnerDirectory, name: str, role: Role, deadline_s: float
    ) -> None:
        """Describe a call of the caller `name`. Lookups end at `deadline_s`, in event loop time."""
        self._access, self._directory, self.name, self.role = access, directory, name, role
        self._deadline_s, self.rights = deadline_s, access.get_owner_rights(name, role)
        self.is_enforced = access.policy is Policy.ENFORCED
        self._denial: Fault | None = None
        self.allowed_amounts: AllowedAmounts | None = None
        """Set if the call checks its transfers in several parts, which must not exceed a threshold together."""

    def with_role(self, role: Role) -> OwnerScope:
        """Return the scope of the same call in another role."""
        return OwnerScope(self._access, self._directory, self.name, role, self._deadline_s)

    def deny(self, problem: str = "", remedy: str = "", role: Role | None = None) -> Fault:
        """Count the call as denied, at most once, and return its fault. `problem` must not describe stored data.

        `role` is the missing role, if that is not the scope's.
        """
        self._denial = self._denial or self._access.record_owner_denial(self.name, role or self.role, problem, remedy)
        return self._denial

    @property
    def has_denied(self) -> bool:
        """Whether `deny` was called."""
        return self._denial is not None

    async def covers_accounts(self, accounts: Sequence[bytes]) -> list[bool]:
        """Return whether the role covers each account. An invalid id is not covered. Raises `CallFailed`."""
        valid = [account for account in accounts if len(account) == ID_BYTES and any(account)]
        ids = np.frombuffer(b"".join(valid), np.uint64).reshape(-1, 2)
        keys, faults = await self._directory.look_up(ids, self._deadline_s)
        for fault in faults.values():
            raise CallFailed(fault._replace(logged=Logged.NO))
        ledgers = keys & LOW_32_MASK
        is_covered = _mask_owned(self.rights.keys, keys, ledgers) | ((keys != 0) & _mask_ledgers(self.rights, ledgers))
        covered = {account for account, covers in zip(valid, is_covered.tolist(), strict=True) if covers}
        return [account in covered for account in accounts]

    async def covers_transfers(self, transfers: Sequence[Transfer]) -> list[bool]:
        """Return whether the role covers at least one account of each transfer. Raises `CallFailed`.

        A condition belongs only to the account that it tests, because its outcome describes that account's balance.
        """
        is_covered = [self.rights.covers_ledger(transfer.ledger) for transfer in transfers]
        for side in ("debit_account", "credit_account"):
            items = [item for item, covers in enumerate(is_covered) if not covers]
            if items := [
                item for item in items if side == "debit_account" or not is_condition_message(transfers[item])
            ]:
                accounts = [getattr(transfers[item], side) for item in items]
                for item, covers in zip(items, await self.covers_accounts(accounts), strict=True):
                    is_covered[item] = covers
        return is_covered

    async def look_up_transfers(self, request: GetTransfersRequest) -> Sequence[TransferAnswer]:
        """Read transfers without any check. Raises `CallFailed`."""
        return (await self.read("GetTransfers", request, GetTransfersResponse)).transfers

    async def read[Response: Message](self, rpc: str, request: Message, response_type: type[Response]) -> Response:
        """Serve a read without any check. Raises `CallFailed`."""
        return await read_when_admitted(self._directory.read, rpc, request, response_type, self._deadline_s)

    async def find_denied_transfers(
        self,
        transfers: Words,
        invalid: Sequence[Fault],
        confirm_originals: ConfirmOriginals,
        read_callers: ReadCallers,
        *,
        is_shared: bool,
    ) -> list[Fault]:
        """Return a fault for each transfer that must not be posted, and for the transfers linked to it.

        `transfers` has shape (n, 16), and those with a fault in `invalid` are not checked. Raises `CallFailed` if every
        transfer is denied. It also does so if a lookup fails in a batch of one caller, whose later transfers may depend
        on the unchecked transfer.
        """
        # Imported here because the module loads the compiled kernels, which a read-only process does not need.
        from engine.messages.batch import spread_over_chains  # noqa: PLC0415

        is_valid = np.ones(len(transfers), np.bool_)
        is_valid[[fault.item or 0 for fault in invalid]] = False
        check = _BatchCheck(self, self._directory, transfers, self._deadline_s)
        denied_by_role = {Role.POST: (denied := await check.mask_denied(self.rights, is_valid))}
        is_allowed = is_valid & ~(denied[_PAYER] | denied[_PAYEE] | denied[_PAYEE_BALANCE])
        denied[_ORIGINAL] = await check.mask_denied_dependents(is_allowed, confirm_originals)
        denied[_RESERVATION] = await check.mask_foreign_reservations(
            is_allowed & ~denied[_ORIGINAL], ReservationSides(self._access, self.name, self.read, read_callers)
        )
        if (is_forced := is_valid & (transfers[:, LAST_WORD] & np.uint64(FORCE_FLAGS_MASK) != 0)).any():
            force_rights = self._access.get_owner_rights(self.name, Role.FORCE)
            denied_by_role[Role.FORCE] = await check.mask_denied(force_rights, is_forced)
        causes = list[tuple[Fault, Mask]]()
        if self.rights.tiers:
            thresholds = await check.find_thresholds(self.rights.tiers, is_valid)
            is_excess = mask_excess(transfers, thresholds, is_shared=is_shared, allowed=self.allowed_amounts)
            # In other ledgers, a transfer without a threshold is missing a role, which is reported below.
            proposable = self._access.get_owner_rights(self.name, Role.PROPOSE_POST)
            is_excess &= (thresholds != 0) | _mask_ledgers(proposable, transfers[:, LEDGER] & LOW_32_MASK)
            if is_excess.any():
                self._access.record_owner_denial(self.name, Role.POST, "an amount above its threshold")
                scope = " for these accounts and stated amounts, which add up per request,"
                fault = build_approval_fault(self._access.shorten_name(self.name), Role.POST, scope)
                causes.append((fault, is_excess))
        for role, denied in denied_by_role.items():
            if subjects := [subject for subject, is_denied in denied.items() if is_denied.any()]:
                self._access.record_owner_denial(self.name, role, subjects[0])
                for subject in subjects:  # A full grant for a payee would let the caller debit that owner's accounts.
                    remedy, is_payee = _REMEDIES.get(subject, ""), subject == _PAYEE
                    fault = self._access.build_owner_denial(self.name, role, subject, remedy, credit_only=is_payee)
                    causes.append((fault, denied[subject]))
        if not self.is_enforced:
            return []
        if check.lookup_fault is not None:
            if not is_shared:
                raise CallFailed(check.lookup_fault)
            causes.append((check.lookup_fault, check.is_unchecked))
        faults = dict[int, Fault]()
        for fault, is_affected in reversed(causes):
            faults |= dict.fromkeys(np.flatnonzero(spread_over_chains(transfers, is_affected)).tolist(), fault)
        if len(faults) == len(transfers) and len(set(faults.values())) == 1:
            raise CallFailed(faults[0])
        return [with_item_index(faults[item], item) for item in sorted(faults)]

    async def hide_conflicts(self, transfers: Words, results: npt.NDArray[np.void]) -> None:
        """Make all conflicts with the transfers of other owners look alike, by changing `results` in place."""
        (items,) = _IS_TELLING_CONFLICT[results["outcome"]].nonzero()
        if not (len(items) and self.is_enforced):
            return
        try:
            lookups = await self.look_up_transfers(GetTransfersRequest(ids=_list_ids(transfers[items], ID)))
            is_own = await self.covers_transfers([lookup.stored.transfer for lookup in lookups])
            items = items[[bool(lookup.duplicates) or not own for lookup, own in zip(lookups, is_own, strict=True)]]
        except CallFailed:
            pass  # The caller must still get its outcomes.
        results["outcome"][items], results["timestamp"][items], results["group"][items] = HIDDEN_CONFLICT, 0, 0


class _BatchCheck:
    """The checks of one batch of n transfers. Every mask has shape (n,)."""

    def __init__(self, scope: OwnerScope, directory: OwnerDirectory, transfers: Words, deadline_s: float) -> None:
        self._scope, self._directory, self._transfers, self._deadline_s = scope, directory, transfers, deadline_s
        self._ledgers, self._kinds = transfers[:, LEDGER] & LOW_32_MASK, extract_kinds(transfers[:, LAST_WORD])
        self.is_unchecked = np.zeros(len(transfers), np.bool_)
        """The transfers whose lookups have failed. They are neither allowed nor denied."""
        self.lookup_fault: Fault | None = None

    async def mask_denied(self, rights: OwnerRights, is_selected: Mask) -> dict[str, Mask]:
        """Return the selected transfers whose payer `rights` do not allow, and those whose payee they do not allow."""
        (items,) = (is_selected & ~_mask_ledgers(rights, self._ledgers)).nonzero()
        keys = await self._look_up_owners(items)
        is_reversal, ledgers = self._kinds[items] == Kind.REVERSE, self._ledgers[items]
        payers, payees = np.where(is_reversal, keys[1::2], keys[::2]), np.where(is_reversal, keys[::2], keys[1::2])
        may_pay, may_receive = (
            _mask_owned(rights.keys, payers, ledgers),
            _mask_owned(rights.credit_keys, payees, ledgers),
        )
        is_denied = np.zeros((3, len(self._transfers)), np.bool_)
        is_denied[:2, items] = ~may_pay, ~may_receive
        # The amount that such a transfer moves would reveal the balance of an account that may only be credited.
        if (reads_payee := self._transfers[items, LAST_WORD] & _BALANCING_CREDIT != 0).any():
            is_denied[2, items] = reads_payee & may_receive & ~_mask_owned(rights.keys, payees, ledgers)
        is_denied &= ~self.is_unchecked
        return {_PAYER: is_denied[0], _PAYEE: is_denied[1], _PAYEE_BALANCE: is_denied[2]}

    async def find_thresholds(self, tiers: Sequence[tuple[int, OwnerRights]], is_valid: Mask) -> Amounts:
        """Return the lower threshold of each transfer's two accounts. Invalid and unchecked transfers have no limit."""
        keys = np.zeros((len(self._transfers), 2), np.uint64)
        if any(len(rights.credit_keys) for _, rights in tiers):
            (items,) = (is_valid & ~self.is_unchecked).nonzero()
            keys[items] = (await self._look_up_owners(items)).reshape(-1, 2)
        payers, payees = np.where((self._kinds == Kind.REVERSE)[:, None], keys[:, ::-1], keys).T
        limits = np.zeros((2, len(keys)), np.uint64)
        for amount, rights in tiers:
            sides = (rights.keys, payers), (rights.credit_keys, payees)
            is_covered = np.array([_mask_owned(granted, side, self._ledgers) for granted, side in sides])
            np.maximum(limits, np.uint64(amount), out=limits, where=is_covered | _mask_ledgers(rights, self._ledgers))
        thresholds: Amounts = limits.min(axis=0)
        thresholds[~is_valid | self.is_unchecked] = UNLIMITED_AMOUNT
        return thresholds

    async def mask_denied_dependents(self, is_allowed: Mask, confirm_originals: ConfirmOriginals) -> Mask:
        """Return the allowed commits, releases, adjustments and reversals whose accounts are not their original's.

        The ledger rules would refuse them too, but that refusal would describe the original and enter its history.
        """
        transfers, is_allowed = self._transfers, is_allowed & ~self.is_unchecked
        is_denied = is_allowed & (self._kinds > Kind.RESERVE) & ~_mask_ledgers(self._scope.rights, self._ledgers)
        if len(items := np.flatnonzero(is_denied)):
            is_denied[items] = ~await confirm_originals(transfers[items], self._deadline_s)
        if not len(items := np.flatnonzero(is_denied)):
            return is_denied
        try:
            request = GetTransfersRequest(ids=_list_ids(transfers[items], FOLLOWED))
            lookups = await self._scope.look_up_transfers(request)
        except CallFailed as error:
            self._fail(items, error.fault)
            return is_denied & ~self.is_unchecked
        in_batch = set(np.ascontiguousarray(transfers[is_allowed, ID:AMOUNT]).view("V48").reshape(-1).tolist())
        for item, original_id, lookup in zip(items.tolist(), request.ids, lookups, strict=True):
            accounts = transfers[item, DEBIT:AMOUNT].tobytes()
            if (fault := fault_from_status(lookup.fault) if lookup.HasField("fault") else None) is None:
                originals = (stored.transfer for stored in (lookup.stored, *lookup.duplicates))
                is_denied[item] = all(other.debit_account + other.credit_account != accounts for other in originals)
            elif fault.code == NOT_FOUND:
                is_denied[item] = original_id + accounts not in in_batch
            else:
                self._fail(np.array([item]), fault)
        return is_denied & ~self.is_unchecked

    async def mask_foreign_reservations(self, is_allowed: Mask, sides: ReservationSides) -> Mask:
        """Return the allowed commits, releases and adjustments of reservations that the caller may not end."""
        transfers, is_denied = self._transfers, np.zeros(len(self._transfers), np.bool_)
        is_ending = is_allowed & ~self.is_unchecked & (self._kinds > Kind.RESERVE) & (self._kinds != Kind.REVERSE)
        if not len(items := np.flatnonzero(is_ending & ~_mask_ledgers(self._scope.rights, self._ledgers))):
            return is_denied
        keys, faults = await self._directory.look_up(transfers[items, DEBIT:AMOUNT].reshape(-1, 2), self._deadline_s)
        is_credit_only = ~_mask_owned(self._scope.rights.keys, keys[1::2], self._ledgers[items])
        if len(items := items[is_credit_only]):
            try:
                for fault in faults.values():
                    raise CallFailed(fault)
                account_keys = keys.reshape(-1, 2)[is_credit_only]
                is_denied[items] = await sides.list_denied(transfers[items], account_keys, self._deadline_s)
            except CallFailed as error:
                self._fail(items, error.fault)
        return is_denied

    async def _look_up_owners(self, items: npt.NDArray[np.int64]) -> Keys:
        """Return the owner keys of the items' debit and credit accounts in turn, and record each failed lookup."""
        ids = self._transfers[items, DEBIT:AMOUNT].reshape(-1, 2)
        keys, faults = await self._directory.look_up(ids, self._deadline_s)
        if faults:
            is_failed = np.isin(ids.view("S16").reshape(-1, 2), np.array(list(faults), "S16")).any(axis=1)
            self._fail(items[is_failed], next(iter(faults.values())))
        return keys

    def _fail(self, items: npt.NDArray[np.int64], fault: Fault) -> None:
        self.is_unchecked[items], self.lookup_fault = True, fault._replace(item=None, logged=Logged.NO)


def _list_ids(transfers: Words, word: int) -> list[bytes]:
    ids: list[bytes] = np.ascontiguousarray(transfers[:, word : word + 2]).view("V16").reshape(-1).tolist()
    return ids


def _mask_ledgers(rights: OwnerRights, ledgers: Keys) -> Mask:
    """Return which of `ledgers` the rights cover completely."""
    is_covered = np.full(len(ledgers), ALL_LEDGERS in rights.ledgers)
    for ledger in rights.ledgers:  # Usually there is none.
        is_covered |= ledgers == np.uint64(ledger)
    return is_covered


def _mask_owned(granted: Keys, keys: Keys, ledgers: Keys) -> Mask:
    """Return which accounts have an owner that is granted in all ledgers, or in the account's ledger.

    `granted` is ascending. A grant for one ledger also requires that the account's request in `ledgers` names it.
    """
    if not len(granted):
        return np.zeros(len(keys), np.bool_)
    owners = keys >> np.uint64(OWNER_SHIFT) << np.uint64(OWNER_SHIFT)
    is_owned: Mask = granted.take(granted.searchsorted(owners), mode="clip") == owners
    if not is_owned.all():
        is_owned |= (granted.take(granted.searchsorted(keys), mode="clip") == keys) & (keys == owners | ledgers)
    return is_owned

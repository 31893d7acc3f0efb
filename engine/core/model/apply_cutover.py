"""The reference model of a resharding cutover.

It specifies both the change of balances (`engine.core.apply_cutover`) and the way that old rows are read afterwards
(`engine.core.reshard_history`).
"""

from engine.core.cross_group.plan import Plan, Side, chain_of
from engine.core.cross_group.states import ChainState, State
from engine.core.model.rules import LIMIT_FLAGS, is_own_account, share_id
from engine.core.model.state import Account, Chain, Held, Place, Stored
from engine.core.model.state import Side as Counters
from engine.core.model.steps import StepModel
from engine.core.outcomes import Outcome, took_effect
from engine.core.placement import slot_of
from engine.core.record_objects import Event, pack
from engine.core.records import AccountFlag, Kind
from engine.core.settings import Cut


class CutModel(StepModel):
    """The complete reference model of one group, which also applies resharding cutovers."""

    def __init__(self, group: int, *, becomes: tuple[int, ...] = (), **bounds: int) -> None:
        """Create an empty group. `future_groups` lists the groups that it becomes at later cutovers."""
        super().__init__(group, **bounds)
        self.becomes, self._local = becomes, group

    def may_cut(self, cut: Cut) -> bool:
        """Return whether no cross-group transaction is open, and no account that would move is split."""
        if any(transaction_state.state is State.RESERVED for transaction_state in self.states.values()):
            return False
        return self.group != cut.source or not any(
            account.is_head and self._goes(account_id, cut) for account_id, account in self.accounts.items()
        )

    def make_cut(self, cut: Cut) -> None:
        """Apply a cutover as the source group, as the new group or as an uninvolved group."""
        self._local = cut.source if self.group == cut.source else self.group
        moved = {account_id for account_id in self.accounts if self._goes(account_id, cut)}
        reservations = [
            reservation
            for reservation in self.history.values()
            if reservation.event.kind == Kind.RESERVE and reservation.is_open
        ]
        for reservation in reservations:
            self._count(reservation, -1)
        is_source, ledgers = self.group == cut.source, {self.accounts[account_id].ledger for account_id in moved}
        if not is_source:
            ledgers = {
                reservation.event.ledger
                for reservation in reservations
                if reservation.accounts and self._is_concerned(reservation, cut)
            }
        is_new_group = is_source and self.becomes[:1] == (cut.group,)
        other_group = cut.source if is_new_group else cut.group
        transits = {ledger: self.make_transit(other_group, ledger, self.next_position) for ledger in sorted(ledgers)}
        if is_new_group:
            self.group, self.becomes = cut.group, self.becomes[1:]
        self._lay_out_anew(cut)
        if is_source:
            self._move(transits, moved, is_new_group)
        for reservation in reservations:
            if (
                reservation.accounts is None
                and reservation.place is not None
                and reservation.place.decider != self.group
            ):
                reservation.held = None
            self._count(reservation, +1)
        if is_new_group:
            self._own_shares()
            self.deadlines, self.ended_elsewhere = (
                [],
                [
                    reservation
                    for reservation in reservations
                    if reservation.is_open and reservation.deadline is not None
                ],
            )

    def _goes(self, name: bytes, cut: Cut) -> bool:
        """Return whether an account is on a slot that the cutover moves."""
        if self.settings is None or is_own_account(name):
            return False
        slot = slot_of(name, self.settings.hash_seed, self.settings.placement_hash)
        return any(first <= slot <= last for first, last in cut.slots)

    def _count(self, hold: Stored, sign: int) -> None:
        """Add (`sign` +1) or subtract (-1) a reservation's remaining amount on its accounts' reserved counters."""
        if hold.accounts is not None and hold.is_open:
            debit, credit = (self.accounts[account_id] for account_id in hold.accounts)
            debit.debits.reserved += sign * hold.remaining
            credit.credits.reserved += sign * hold.remaining

    def _move(self, transits: dict[int, bytes], moved: set[bytes], becomes: bool) -> None:
        """Book the balances that this group does not keep on the transit accounts, and zero their accounts."""
        for ledger, transit in transits.items():
            moved_accounts = [
                self.accounts[account_id] for account_id in moved if self.accounts[account_id].ledger == ledger
            ]
            debits, credits = (
                sum(moved_account.debits.posted for moved_account in moved_accounts),
                sum(moved_account.credits.posted for moved_account in moved_accounts),
            )
            account = self.accounts[transit]
            if becomes:
                account.debits.posted, account.credits.posted = credits, debits
            else:
                account.debits.posted += debits
                account.credits.posted += credits
        kept_ids = moved | set(transits.values()) if becomes else self.accounts.keys() - moved
        for account_id, account in self.accounts.items():
            if account_id not in kept_ids:
                account.debits, account.credits = Counters(), Counters()
                if not (account.is_head or is_own_account(account_id)):
                    # Reset, so that a later BUCKET command counts as newer.
                    account.overdraft, account.version = 0, 0

    def _own_shares(self) -> None:
        """Create a new share account for each bucket, because a share account's id contains its group's number."""
        for account in self.accounts.values():
            if account.flags & AccountFlag.SHARE:
                account.given_back = 0
        for account_id, head in [item for item in self.accounts.items() if item[1].is_head]:
            head.overdraft = 0  # Only an account's home group keeps its overdraft limit.
            share = share_id(self.group, len(self.accounts))
            created = Stored(Event(id=share), Outcome.BUCKET_MADE, self.next_position, self.time, Chain(), 0)
            flags = head.flags & LIMIT_FLAGS | AccountFlag.SHARE
            self.accounts[share] = Account(head.ledger, head.code, flags, 0, created, partner=account_id)
            head.partner = share

    # ---- Transfers from before the cutover ----

    def _is_concerned(self, stored: Stored, cut: Cut) -> bool:
        sides = self._sides_before(stored)
        return self._sides_behind(stored, sides, cut) != sides

    def _sides_before(self, stored: Stored) -> Side:
        return Side(self._local, self._local) if stored.place is None else stored.place.side

    def _sides_behind(self, stored: Stored, sides: Side, cut: Cut) -> Side:
        account_ids = (stored.event.debit, stored.event.credit)
        return Side(
            *(
                cut.group if group == cut.source and self._goes(account_id, cut) else group
                for group, account_id in zip(sides, account_ids, strict=True)
            )
        )

    def _lay_out_anew(self, cut: Cut) -> None:
        """Rewrite the placement of all old transfers as if the new group had always existed.

        Coordinators stay the same.
        """
        chains = {
            id(record.chain): record.chain
            for record in self.history.values()
            if record.event.kind < Kind.CREATE_ACCOUNT
        }
        for chain in chains.values():
            first_leg = chain.legs[0]
            old_sides = [self._sides_before(record) for record in chain.legs]
            sides = [self._sides_behind(record, side, cut) for record, side in zip(chain.legs, old_sides, strict=True)]
            if sides == old_sides and self.group != cut.group:
                continue
            coordinator = self._local if first_leg.place is None else first_leg.place.decider
            transaction_id = first_leg.event.id if first_leg.place is None else first_leg.place.chain_id
            for record, side in zip(chain.legs, sides, strict=True):
                is_new = record.place is None
                record.place = Place(transaction_id, side, coordinator, self.accounts_of(record.event, side))
                if is_new and record.event.kind == Kind.RESERVE and took_effect(record.outcome):
                    deadline = record.timestamp + record.event.timeout_s * 10**9 if record.event.timeout_s else None
                    record.held = Held(record.position, record.timestamp, deadline, record.moved)
            self.states[transaction_id] = self._state_of(
                chain.legs, sides, coordinator, self.states.get(transaction_id)
            )

    def _state_of(self, legs: list[Stored], sides: list[Side], decider: int, logged: ChainState | None) -> ChainState:
        """Return the transaction state of an old chain under its new placement."""
        if logged is not None:
            chain = chain_of(logged.chain.rows, Plan(tuple(sides), logged.chain.decider))
            state = State.COMMITTED if logged.state is State.POSTED and decider != self.group else logged.state
            return logged._replace(chain=chain, state=state)
        chain = chain_of(b"".join(pack(record.event) for record in legs), Plan(tuple(sides), decider))
        failures = [
            (leg_index, record.outcome) for leg_index, record in enumerate(legs) if not took_effect(record.outcome)
        ]
        state = State.POSTED if decider == self.group else State.COMMITTED
        new_state = ChainState(chain, State.HELD if chain.holds else state, tuple(record.moved for record in legs))
        if failures:
            leg, reason = next((failure for failure in failures if failure[1] is not Outcome.CHAIN_FAILED), failures[0])
            new_state = ChainState(chain, State.REFUSED, reason=reason, leg=leg)
        return new_state._replace(position=legs[0].position, timestamp_ns=legs[0].timestamp)

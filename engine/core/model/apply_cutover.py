"""A cut in plain Python: what `engine.core.apply_cutover` does to a book, and how old rows are read since
(`engine.core.reshard_history`)."""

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
    """One group's state by the rules, cuts included."""

    def __init__(self, group: int, *, becomes: tuple[int, ...] = (), **bounds: int) -> None:
        """becomes: as of `engine.core.ledger_state.Book`."""
        super().__init__(group, **bounds)
        self.becomes, self._local = becomes, group

    def may_cut(self, cut: Cut) -> bool:
        """Whether nothing is open between groups, and nothing that would go is split."""
        if any(logged.state is State.RESERVED for logged in self.states.values()):
            return False
        return self.group != cut.source or not any(
            account.is_head and self._goes(name, cut) for name, account in self.accounts.items()
        )

    def make_cut(self, cut: Cut) -> None:
        """Let accounts go, or note that they went; or become the group that has them."""
        self._local = cut.source if self.group == cut.source else self.group
        moved = {name for name in self.accounts if self._goes(name, cut)}
        held = [one for one in self.history.values() if one.event.kind == Kind.RESERVE and one.is_open]
        for one in held:
            self._count(one, -1)
        is_source, ledgers = self.group == cut.source, {self.accounts[name].ledger for name in moved}
        if not is_source:
            ledgers = {one.event.ledger for one in held if one.accounts and self._is_concerned(one, cut)}
        becomes = is_source and self.becomes[:1] == (cut.group,)
        other = cut.source if becomes else cut.group
        transits = {ledger: self.make_transit(other, ledger, self.next_position) for ledger in sorted(ledgers)}
        if becomes:
            self.group, self.becomes = cut.group, self.becomes[1:]
        self._lay_out_anew(cut)
        if is_source:
            self._move(transits, moved, becomes)
        for one in held:
            if one.accounts is None and one.place is not None and one.place.decider != self.group:
                one.held = None
            self._count(one, +1)
        if becomes:
            self._own_shares()
            self.deadlines, self.ended_elsewhere = [], [one for one in held if one.is_open and one.deadline is not None]

    def _goes(self, name: bytes, cut: Cut) -> bool:
        if self.settings is None or is_own_account(name):
            return False
        slot = slot_of(name, self.settings.hash_seed, self.settings.placement_hash)
        return any(first <= slot <= last for first, last in cut.slots)

    def _count(self, hold: Stored, sign: int) -> None:
        """Count what is left of a reservation as reserved on its accounts, or count it no more."""
        if hold.accounts is not None and hold.is_open:
            debit, credit = (self.accounts[name] for name in hold.accounts)
            debit.debits.reserved += sign * hold.remaining
            credit.credits.reserved += sign * hold.remaining

    def _move(self, transits: dict[int, bytes], moved: set[bytes], becomes: bool) -> None:
        """Let what leaves this book, or never came into it, stand on the transit accounts."""
        for ledger, transit in transits.items():
            gone = [self.accounts[name] for name in moved if self.accounts[name].ledger == ledger]
            debits, credits = sum(one.debits.posted for one in gone), sum(one.credits.posted for one in gone)
            account = self.accounts[transit]
            if becomes:
                account.debits.posted, account.credits.posted = credits, debits
            else:
                account.debits.posted += debits
                account.credits.posted += credits
        kept = moved | set(transits.values()) if becomes else self.accounts.keys() - moved
        for name, account in self.accounts.items():
            if name not in kept:
                account.debits, account.credits = Counters(), Counters()
                if not (account.is_head or is_own_account(name)):
                    account.overdraft, account.version = 0, 0  # whoever makes a bucket of it knows better

    def _own_shares(self) -> None:
        """Give each bucket a share account of this group's: their ids name their group."""
        for account in self.accounts.values():
            if account.flags & AccountFlag.SHARE:
                account.given_back = 0
        for name, head in [one for one in self.accounts.items() if one[1].is_head]:
            head.overdraft = 0  # that is the home's
            share = share_id(self.group, len(self.accounts))
            made = Stored(Event(id=share), Outcome.BUCKET_MADE, self.next_position, self.time, Chain(), 0)
            flags = head.flags & LIMIT_FLAGS | AccountFlag.SHARE
            self.accounts[share] = Account(head.ledger, head.code, flags, 0, made, partner=name)
            head.partner = share

    # Old transfers ----------------------------------------------------------------------------------------------------

    def _is_concerned(self, stored: Stored, cut: Cut) -> bool:
        sides = self._sides_before(stored)
        return self._sides_behind(stored, sides, cut) != sides

    def _sides_before(self, stored: Stored) -> Side:
        return Side(self._local, self._local) if stored.place is None else stored.place.side

    def _sides_behind(self, stored: Stored, sides: Side, cut: Cut) -> Side:
        names = (stored.event.debit, stored.event.credit)
        return Side(
            *(
                cut.group if group == cut.source and self._goes(name, cut) else group
                for group, name in zip(sides, names, strict=True)
            )
        )

    def _lay_out_anew(self, cut: Cut) -> None:
        """Read all old transfers as they would have been laid out with the new group, but for who decided them."""
        chains = {id(one.chain): one.chain for one in self.history.values() if one.event.kind < Kind.CREATE_ACCOUNT}
        for chain in chains.values():
            first = chain.legs[0]
            before = [self._sides_before(one) for one in chain.legs]
            sides = [self._sides_behind(one, side, cut) for one, side in zip(chain.legs, before, strict=True)]
            if sides == before and self.group != cut.group:
                continue
            decider = self._local if first.place is None else first.place.decider
            chain_id = first.event.id if first.place is None else first.place.chain_id
            for one, side in zip(chain.legs, sides, strict=True):
                is_new = one.place is None
                one.place = Place(chain_id, side, decider, self.accounts_of(one.event, side))
                if is_new and one.event.kind == Kind.RESERVE and took_effect(one.outcome):
                    deadline = one.timestamp + one.event.timeout_s * 10**9 if one.event.timeout_s else None
                    one.held = Held(one.position, one.timestamp, deadline, one.moved)
            self.states[chain_id] = self._state_of(chain.legs, sides, decider, self.states.get(chain_id))

    def _state_of(self, legs: list[Stored], sides: list[Side], decider: int, logged: ChainState | None) -> ChainState:
        if logged is not None:
            chain = chain_of(logged.chain.rows, Plan(tuple(sides), logged.chain.decider))
            state = State.COMMITTED if logged.state is State.POSTED and decider != self.group else logged.state
            return logged._replace(chain=chain, state=state)
        chain = chain_of(b"".join(pack(one.event) for one in legs), Plan(tuple(sides), decider))
        reasons = [(number, one.outcome) for number, one in enumerate(legs) if not took_effect(one.outcome)]
        state = State.POSTED if decider == self.group else State.COMMITTED
        found = ChainState(chain, State.HELD if chain.holds else state, tuple(one.moved for one in legs))
        if reasons:
            leg, reason = next((one for one in reasons if one[1] is not Outcome.CHAIN_FAILED), reasons[0])
            found = ChainState(chain, State.REFUSED, reason=reason, leg=leg)
        return found._replace(position=legs[0].position, timestamp_ns=legs[0].timestamp)

"""The reference model of applying a log record, which is the specification that the compiled kernel must match.

`Model` keeps its state and its whole history in dicts of Python values. It shares only the record format and the enums
with the kernel. Like `engine.core.apply_batch.apply_events`, it returns results and packed journal rows.
"""

import heapq
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from engine.core.batch_io import NO_POSITION
from engine.core.bounds import EXPIRIES_PER_RECORD_MAX
from engine.core.business_days import DayEnds
from engine.core.limit_zones import LimitZone, with_zone
from engine.core.log_record import RULES_2
from engine.core.model.rules import Doubt, Rules, Short, is_own_account
from engine.core.model.state import Account, Chain, Stored
from engine.core.outcomes import Outcome, ResultFlag
from engine.core.record_objects import Event, pack, unpack
from engine.core.records import FOLLOWERS, AccountFlag, Flag, Kind
from engine.core.settings import Cut, Settings, check_change, group_of_slots
from engine.core.settings_change import Change, CutSlots, changed, noting_change
from engine.core.velocity_limits import COUNTED, NAMES_LIMITS

CONFLICTS: Final = (
    ("kind", Outcome.ID_REUSED_WITH_DIFFERENT_KIND),
    ("ledger", Outcome.ID_REUSED_WITH_DIFFERENT_LEDGER),
    ("debit", Outcome.ID_REUSED_WITH_DIFFERENT_DEBIT_ACCOUNT),
    ("credit", Outcome.ID_REUSED_WITH_DIFFERENT_CREDIT_ACCOUNT),
    ("amount", Outcome.ID_REUSED_WITH_DIFFERENT_AMOUNT),
    ("followed", Outcome.ID_REUSED_WITH_DIFFERENT_FOLLOWED_ID),
    ("own_flags", Outcome.ID_REUSED_WITH_DIFFERENT_FLAGS),
    ("timeout_s", Outcome.ID_REUSED_WITH_DIFFERENT_TIMEOUT),
    ("expected_version", Outcome.ID_REUSED_WITH_DIFFERENT_EXPECTED_VERSION),
    ("code", Outcome.ID_REUSED_WITH_DIFFERENT_CODE),
    ("reference", Outcome.ID_REUSED_WITH_DIFFERENT_REFERENCE),
    ("effective_at", Outcome.ID_REUSED_WITH_DIFFERENT_EFFECTIVE_AT),
    ("is_linked", Outcome.ID_REUSED_WITH_DIFFERENT_CHAIN),
)
"""The fields compared when an id is reused, each with its conflict outcome. The first difference is reported."""
LIMITED: Final = sum((AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS, AccountFlag.CREDITS_MUST_NOT_EXCEED_DEBITS, *COUNTED))


class Result(NamedTuple):
    """The result of one record, with the same fields as `batch_io.RESULT_DTYPE`."""

    position: int
    timestamp: int
    outcome: int
    flags: int
    group: int


class Answer(NamedTuple):
    """The model's equivalent of `batch_io.BatchResult`.

    `requested_amounts` maps a row index to its requested amount, if the row moved a different amount.
    """

    rows: list[bytes]
    asked: dict[int, int]
    results: list[Result]
    timestamp_ns: int


class Model(Rules):
    """The reference model of one group, which applies EVENTS, SETTINGS and CHANGE records."""

    def __init__(self, group: int, *, expiries_per_record_max: int = EXPIRIES_PER_RECORD_MAX) -> None:
        """Create an empty group without settings."""
        super().__init__(group)
        self.expiries_per_record_max = expiries_per_record_max
        self.last_timestamp = 0
        self.next_position = 0
        self._rows: list[bytes] = []
        self._asked: dict[int, int] = {}
        self._line: list[Event] = []
        """The in-doubt records so far in the ordered range that is being applied."""

    # ---- One log record ----

    def apply(self, packed: bytes, timestamp_ns: int, in_order: Sequence[range] = ()) -> Answer:
        """Apply the packed rows of an EVENTS record. `in_order` lists the ranges of rows that must stay in order."""
        return self.apply_units(units(unpack(packed)), timestamp_ns, in_order=in_order)

    def apply_units(
        self,
        parts: Iterable[list[Event]],
        timestamp_ns: int,
        burned: Collection[int] = frozenset(),
        in_order: Sequence[range] = (),
    ) -> Answer:
        """Apply an EVENTS record that is already divided into chains and single records.

        `burned` lists the indices of chains that reused an id of which the model has no record. Their legs get
        CHAIN_FAILED.
        """
        self._begin(timestamp_ns)
        self._expire_due()
        results: list[Result] = []
        waiting_by_range: dict[range | None, list[Event]] = {ordered_range: [] for ordered_range in in_order}
        for chain_index, events in enumerate(parts):
            self._line = waiting_by_range.get(
                next((ordered_range for ordered_range in in_order if len(results) in ordered_range), None), []
            )
            results += self._burn(events) if chain_index in burned else self._apply_unit(events)
            if results[-1].flags & ResultFlag.IN_DOUBT:
                self._line += events
        return self._finish(results)

    def apply_settings(self, settings: Settings, timestamp_ns: int) -> Answer:
        """Replace the replicated settings, and write the journal row that marks the change."""
        if check_change(self.settings, settings) is not None:
            raise ValueError("the new settings are not a valid change of the current settings")
        self._begin(timestamp_ns)
        return self._adopt(settings)

    def apply_change(self, change: Change, timestamp_ns: int) -> Answer:
        """Apply a CHANGE record. It writes a marker row to the journal only if it changes the settings."""
        self._begin(timestamp_ns)
        if isinstance(change, DayEnds):
            self.day_ends = change
            self.follow_calendar()
        if isinstance(change, LimitZone):
            self.zones = with_zone(self.zones, change)
        settings = None if self.settings is None else changed(self.settings, change, self.time)
        if isinstance(change, CutSlots) and settings is not None:
            if not self.may_cut(change.cut):
                return self._finish([])
            self.make_cut(change.cut)
        return self._finish([]) if settings is None else self._adopt(settings)

    def may_cut(self, _: Cut) -> bool:
        """Return whether a cutover can be applied now. Always False here; `CutoverModel` overrides it."""
        return False

    def make_cut(self, cut: Cut) -> None:
        """Apply a cutover. This does nothing here; `CutoverModel` overrides it."""

    def pass_time(self, timestamp_ns: int) -> Answer:
        """Advance the group's time for a log record that changes nothing else, such as TEXTS."""
        self._begin(timestamp_ns)
        return self._finish([])

    def _adopt(self, settings: Settings) -> Answer:
        old_settings, self.settings = self.settings, noting_change(self.settings, settings, self.next_position)
        if old_settings is not None and old_settings.days.calendar != settings.days.calendar:
            self.follow_calendar()
        self.owners = group_of_slots(settings)
        self.ledgers = {ledger.ledger for ledger in settings.ledgers}
        self._rows.append(pack(Event(kind=Kind.SETTINGS, timestamp=self.time, outcome=Outcome.POSTED)))
        return self._finish([])

    def _begin(self, timestamp_ns: int) -> None:
        """Start a log record.

        Its time is the header's timestamp, moved forward if necessary to be after the last row.
        """
        self.time = max(timestamp_ns, self.last_timestamp + 1)
        self._rows, self._asked = [], {}

    def _finish(self, results: list[Result]) -> Answer:
        """Advance the time and the journal position past the current log record, and return its result."""
        if not self._rows and self.rules >= RULES_2:
            self.last_timestamp = self.time
        if self._rows:
            self.last_timestamp = self.time + len(self._rows) - 1
            self.next_position += len(self._rows)
        return Answer(self._rows, self._asked, results, self.time)

    def _expire_due(self) -> None:
        """Expire the reservations that are due at the record's time, ordered by deadline and then by position."""
        while self.deadlines and len(self._rows) < self.expiries_per_record_max:
            deadline, _, record = self.deadlines[0]
            if record.is_open and deadline > self.time:
                return
            heapq.heappop(self.deadlines)
            if record.is_open:
                self._expire(record)

    def _expire(self, record: Stored) -> None:
        event = record.event
        row = Event(
            id=event.id,
            kind=Kind.EXPIRE,
            debit=event.debit,
            credit=event.credit,
            amount=record.remaining,
            followed=event.id,
            timestamp=self.time + len(self._rows),
            ledger=event.ledger,
            outcome=Outcome.POSTED,
        )
        self._rows.append(pack(row))
        self.end(record, Outcome.RESERVATION_EXPIRED)

    # ---- One chain or single record ----

    def _apply_unit(self, unit: list[Event]) -> list[Result]:
        if unit[0].kind == Kind.CREATE_ACCOUNT:
            return [self._create_account(unit[0])]
        if unit[0].kind == Kind.BUCKET:
            return [self._give_bucket(unit[0])]
        stored_records = [self.history.get(event.id) for event in unit]
        if any(stored_records):
            return self._answer_known(unit, stored_records)
        if any(self._depend(earlier, event) for earlier in self._line for event in unit):
            return [Result(0, 0, 0, ResultFlag.IN_DOUBT, self.group)] * len(unit)
        return self._judge_unit(unit)

    def _depend(self, *both: Event) -> bool:
        """Return whether the order of two records can affect their outcomes."""
        ids = [{event.id, event.followed} if event.kind in FOLLOWERS else {event.id} for event in both]
        account_ids = [{event.debit} if event.is_account_command else {event.debit, event.credit} for event in both]
        is_order_sensitive = any(
            event.is_account_command or event.flags & (Flag.BALANCING_DEBIT | Flag.BALANCING_CREDIT) for event in both
        )
        return bool(ids[0] & ids[1]) or any(
            is_order_sensitive or self._is_limited(account_id) for account_id in sorted(account_ids[0] & account_ids[1])
        )

    def _is_limited(self, name: bytes) -> bool:
        is_here = name in self.accounts and not is_own_account(name) and not self.is_elsewhere(name)
        return is_here and bool(int(self.accounts[name].flags) & LIMITED)

    def _judge_unit(self, unit: list[Event]) -> list[Result]:
        """Validate and execute a chain of new ids atomically.

        If a leg is refused, it gets the reason and the other legs get CHAIN_FAILED. If a leg is in doubt or its bucket
        is underfunded, nothing is stored, because a retry may succeed.
        """
        accounts, originals = self._before(unit)
        chain, failed = Chain(), False
        for event in unit:
            refusal = Outcome.CHAIN_FAILED if failed else self.refusal(event)
            if isinstance(refusal, Short | Doubt):
                self._restore(accounts, originals)
                self._forget(chain)
                flag = ResultFlag.SHORT if isinstance(refusal, Short) else ResultFlag.IN_DOUBT
                return [Result(len(chain.legs), refusal.reason, 0, flag, self.group)] * len(unit)
            record = self._store(event, chain, refusal)
            if refusal is None:
                self.execute(record)
            elif not failed:
                failed = True
                self._restore(accounts, originals)
                for leg in chain.legs[:-1]:
                    leg.undo(Outcome.CHAIN_FAILED)
        return self._write(chain)

    def _before(self, unit: list[Event]) -> tuple[dict[bytes, Account], list[tuple[Stored, Stored]]]:
        """Copy the accounts and original transfers that a chain may change, for `_restore`."""
        account_ids = {
            entry_id for event in unit for entry_id in (event.debit, event.credit) if entry_id in self.accounts
        }
        original_ids = {event.followed for event in unit if event.followed in self.history}
        originals = [self.history[entry_id] for entry_id in sorted(original_ids)]
        return self.copies(account_ids), [(original, original.copy()) for original in originals]

    def _restore(self, accounts: dict[bytes, Account], followed: list[tuple[Stored, Stored]]) -> None:
        self.accounts.update(accounts)
        for original, copy in followed:
            vars(original).update(vars(copy))

    def _forget(self, chain: Chain) -> None:
        """Remove a chain that is in doubt or underfunded from the history, so that its ids stay unused."""
        for leg in chain.legs:
            leg.undo(Outcome.CHAIN_FAILED)
            del self.history[leg.event.id]
        self.deadlines = [heap_entry for heap_entry in self.deadlines if heap_entry[2].chain is not chain]
        heapq.heapify(self.deadlines)

    def _store(self, event: Event, chain: Chain, refusal: Outcome | None) -> Stored:
        """Record the permanent outcome of an id, and assign it the next journal position."""
        outcome = Outcome.ACCOUNT_UPDATED if event.kind == Kind.UPDATE_ACCOUNT else Outcome.POSTED
        row = len(self._rows) + len(chain.legs)
        moved = self.amount_to_move(event) if refusal is None else event.amount
        record = Stored(event, refusal or outcome, self.next_position + row, self.time + row, chain, moved)
        chain.legs.append(record)
        self.history[event.id] = record
        return record

    def _write(self, chain: Chain) -> list[Result]:
        """Append the journal rows of a chain, and return its results."""
        for leg, record in enumerate(chain.legs):
            if record.moved != record.event.amount:
                self._asked[len(self._rows)] = record.event.amount
            self._rows.append(pack(record.row(leg)))
        return [self._result(record) for record in chain.legs]

    def _result(self, record: Stored, flags: ResultFlag = ResultFlag.NONE) -> Result:
        return Result(record.position, record.timestamp, record.outcome, flags, self.group)

    def _not_stored(self, outcome: Outcome) -> Result:
        return Result(NO_POSITION, 0, outcome, ResultFlag.NONE, self.group)

    # ---- Known ids ----

    def _answer_known(self, unit: list[Event], known: list[Stored | None]) -> list[Result]:
        """Return the results of a chain that contains at least one known id.

        An exact retry gets its stored outcomes. Otherwise the known ids are conflicts, and the new ids are stored as
        refused.
        """
        recorded = self._recorded(unit, known)
        refused_results = iter(self._burn([event for event, stored in zip(unit, known, strict=True) if stored is None]))
        results = []
        for event, stored in zip(unit, known, strict=True):
            if stored is None:
                results.append(next(refused_results))
            elif recorded is not None and stored.chain is recorded:
                results.append(self._result(stored, ResultFlag.REPLAYED))
            else:
                results.append(self._not_stored(conflict(event, stored) or Outcome.ID_REUSED_WITH_DIFFERENT_CHAIN))
        return results

    def _recorded(self, unit: list[Event], known: list[Stored | None]) -> Chain | None:
        """Return the stored chain of which these records are an exact retry, or None if there is none.

        Only the newest matching chain can qualify, because a chain is stored after any id that it conflicted with. Its
        legs must appear in the request in the same order and with the same fields. They must be all legs of the
        request, unless the chain had a conflict and stored only its new ids.
        """
        stored_legs = [stored for stored in known if stored is not None]
        if len(stored_legs) < len(unit):
            return None
        chain = max(stored_legs, key=lambda stored: stored.position).chain
        matching_legs = [
            (event, stored) for event, stored in zip(unit, stored_legs, strict=True) if stored.chain is chain
        ]
        is_same = [stored for _, stored in matching_legs] == chain.legs and not any(
            conflict(event, stored) for event, stored in matching_legs
        )
        return chain if is_same and chain.burned == (len(matching_legs) < len(unit)) else None

    def _burn(self, unit: list[Event]) -> list[Result]:
        """Store the new ids of a chain that reused a known id, each with the outcome CHAIN_FAILED."""
        chain = Chain(burned=True)
        for event in unit:
            self._store(event, chain, Outcome.CHAIN_FAILED)
        return self._write(chain)

    # ---- Account commands ----

    def _give_bucket(self, event: Event) -> Result:
        """Apply a BUCKET command. It needs no id, because a refused or redundant command stores nothing."""
        refusal = self.refuse_bucket(event)
        if refusal is not None:
            return self._not_stored(refusal)
        account = self.accounts.get(event.debit)
        is_newer = account is None or (self.is_away(event.debit) and account.version < event.timeout_or_version)
        if account is not None and account.is_head and not is_newer:
            created = self.accounts[account.partner].created
            return self._result(created, ResultFlag.REPLAYED)
        row, chain = len(self._rows), Chain()
        created = Stored(event, Outcome.BUCKET_MADE, self.next_position + row, self.time + row, chain, event.amount)
        chain.legs.append(created)
        self.execute(created)
        return self._write(chain)[0]

    def _create_account(self, event: Event) -> Result:
        """Apply a CREATE_ACCOUNT command. The account's id is the idempotency key, and a refusal stores nothing."""
        if event.id in self.accounts and not self.is_away(event.id) and not is_own_account(event.id):
            created = self.accounts[event.id].created
            conflict_outcome = conflict(event, created)
            return (
                self._not_stored(conflict_outcome) if conflict_outcome else self._result(created, ResultFlag.REPLAYED)
            )
        if event.ledger not in self.ledgers:
            return self._not_stored(Outcome.LEDGER_UNKNOWN)
        if self.is_away(event.id):
            return self._not_stored(Outcome.ACCOUNT_IN_ANOTHER_GROUP)
        if is_own_account(event.id):
            return self._not_stored(Outcome.ACCOUNT_ID_RESERVED)
        row = len(self._rows)
        chain = Chain()
        created = Stored(event, Outcome.ACCOUNT_CREATED, self.next_position + row, self.time + row, chain, event.amount)
        chain.legs.append(created)
        self.accounts[event.id] = Account(event.ledger, event.code, event.flags & ~NAMES_LIMITS, event.amount, created)
        self.set_limits(self.accounts[event.id], created)
        return self._write(chain)[0]


def conflict(event: Event, old: Stored) -> Outcome | None:
    """Return the conflict outcome for the first field that differs from the stored record, or None if all match."""
    for field_name, outcome in CONFLICTS:
        if getattr(event, field_name) != getattr(old.event, field_name):
            return outcome
    return None


def units(events: Iterable[Event]) -> Iterator[list[Event]]:
    """Divide a batch into chains. A record that is not linked forms a chain of one leg."""
    chain: list[Event] = []
    for event in events:
        if chain and event.is_account_command:
            yield chain
            chain = []
        chain.append(event)
        if not event.is_linked:
            yield chain
            chain = []
    if chain:
        yield chain

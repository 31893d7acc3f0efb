"""Applies generated operations to the reference model of one group, and keeps the fields that this model omits."""

from collections.abc import Hashable, Sequence
from dataclasses import replace
from datetime import date
from functools import cache
from typing import Any, Final, NamedTuple, TypeAlias

from chaos.generator.limits import REQUEST_ITEMS_MAX, exceeds_field_limit
from chaos.generator.operations import Batch, Chain, Close, Expire, Leg, Lock, Opening, Update, legs_of
from chaos.generator.transfers import EXPIRY_PERIOD_S, AccountEstimate
from engine.config import initial_settings
from engine.core.accounts.controls import BLOCK_BITS
from engine.core.accounts.velocity_limits import NO_LIMIT
from engine.core.books import PeriodLock, SetPeriodLock
from engine.core.business_days import DAY_NS, NO_CLOSED_DAY, CloseDay, ClosedDay
from engine.core.checks.validation import faults_of
from engine.core.conditions import is_condition
from engine.core.cross_group.model.steps import StepModel
from engine.core.formats.log_record import NEWEST_VERSION
from engine.core.formats.record_objects import pack
from engine.core.formats.records import AccountFlag, Kind, as_words
from engine.core.model.state import StoredRecord
from engine.core.outcomes import Outcome, took_effect
from engine.core.settings import Settings
from tests.checker.model_annotations import AnnotationModel
from tests.checker.model_events import build_command, events_of
from tests.equality.cluster import Layout, config_of
from tests.equality.play import CLOSES_S, DATE, account_text, describe_controls, id_of
from tests.simulation.groups.virtual_time import BEGIN_NS

NS: Final = 10**9
INVALID: Final = "invalid"
REFUSED: Final = "refused"
MOVING_KINDS: Final = (Kind.POST, Kind.COMMIT, Kind.REVERSE)

Item: TypeAlias = Chain | Opening | Update
"""A part of a write that takes effect atomically."""


def list_ids(item: Item) -> list[str]:
    """Return the ids under which an item is stored."""
    return [leg.id for leg in item] if isinstance(item, tuple) else [item.id if isinstance(item, Update) else item.name]


class Result(NamedTuple):
    """The comparable part of the response to an item."""

    outcome: str
    """An outcome's name, `INVALID`, or `REFUSED` for a chain, which may report any of its valid reasons."""
    moved: tuple[int, ...] = ()

    @property
    def took_effect(self) -> bool:
        return self.outcome in Outcome.__members__ and took_effect(Outcome[self.outcome])


def summarize_results(outcomes: Sequence[int], moved: Sequence[int]) -> Result:
    """Reduce the outcomes and amounts of an item's legs to one result."""
    if set(outcomes) == {Outcome.POSTED}:
        return Result(Outcome.POSTED.name, tuple(moved))
    if len(outcomes) == 1:
        return Result(Outcome(outcomes[0]).name)
    return Result("posted in part" if Outcome.POSTED in outcomes else REFUSED)


class ModelTransfer(NamedTuple):
    """A stored transfer, with the request that created it."""

    leg: Leg
    chain: Chain
    record: StoredRecord
    booked_ns: int
    """The booking time that the cluster reported, which no model can predict."""
    applied_ns: int
    """The time of the response, which all transfers of a batch share."""
    moved: int
    """The amount in results and lookups."""
    follows_expiry: bool = False
    """Whether its reservation had expired when it took effect."""

    @property
    def is_posted(self) -> bool:
        return self.record.outcome == Outcome.POSTED

    @property
    def is_condition(self) -> bool:
        return is_condition(self.record.event)

    def get_sign(self, account: str) -> int:
        """Return 1 if the transfer credits an account's posted balance, -1 if it debits it, and otherwise 0."""
        sign = (account == self.leg.credit) - (account == self.leg.debit)
        has_entries = self.is_posted and self.leg.kind in MOVING_KINDS and not self.is_condition
        return has_entries * (-sign if self.leg.kind == Kind.REVERSE else sign)


class Snapshot(NamedTuple):
    """A state to which a `LedgerModel` can return."""

    attributes: list[tuple[object, dict[str, Any]]]
    """Each mutable part of the model, with its attributes."""
    fingerprint: Hashable
    """A value that is equal for states that differ only in timestamps and positions."""


@cache
def _build_settings() -> Settings:
    return initial_settings(config_of(Layout(1)))


class LedgerModel:
    """The state that one group would have. It is also the generator's `LedgerEstimate`."""

    def __init__(self) -> None:
        self.ledger, self.time_ns = StepModel(0), BEGIN_NS
        self.ledger.rules = NEWEST_VERSION
        self.ledger.apply_settings(_build_settings(), BEGIN_NS)
        self.transfers: dict[str, ModelTransfer] = {}
        self._dependents: dict[str, tuple[ModelTransfer, ...]] = {}
        self.account_texts: dict[str, tuple[str, str]] = {}
        """The metadata and description of each account."""
        self.labels: dict[str, str] = {}
        self.updates: dict[str, Update] = {}
        """The updates that took effect, by id."""
        self.annotations = AnnotationModel()
        self.partly_lost_refusals = set[str]()
        """The refusals that only some groups have kept through a restore. The others' accounts may not list them."""
        self.repeated_refusals_ns = dict[str, int]()
        """When each refusal of a split account was first reported, if it was decided again after a restore."""

    @property
    def listed_transfers(self) -> dict[str, ModelTransfer]:
        """The transfers that searches and events show, which are all but the conditions."""
        return {name: transfer for name, transfer in self.transfers.items() if not transfer.is_condition}

    def take_snapshot(self) -> Snapshot:
        """Save the current state, which costs far less than a deep copy."""
        accounts, records = self.ledger.accounts, self.ledger.history
        sides = [side for account in accounts.values() for side in (account.debits, account.credits)]
        parts = self, self.ledger, *accounts.values(), *sides, *records.values()
        fingerprint = (
            frozenset((key, account.counters, account.velocity_limits) for key, account in accounts.items()),
            frozenset((record.event, record.outcome, record.moved, record.remaining) for record in records.values()),
            frozenset(self.updates.values()),
            self.ledger.settings.books.lock,
        )
        snapshot = Snapshot([(part, vars(part).copy()) for part in parts], hash(fingerprint))
        self._copy_containers()
        return snapshot

    def restore(self, snapshot: Snapshot) -> None:
        """Return to a saved state."""
        for part, attributes in snapshot.attributes:
            vars(part).update(attributes)
        self._copy_containers()

    def _copy_containers(self) -> None:
        """Stop sharing containers with a snapshot, except for the long list of slots, which never changes."""
        for part in (self, self.ledger):
            for name, value in vars(part).items():
                if isinstance(value, dict | list | set) and value is not self.ledger.slot_owners:
                    setattr(part, name, value.copy())

    def advance(self, time_ns: int) -> None:
        """Move the clock, and expire the reservations that are due."""
        self.time_ns = time_ns
        self.ledger.apply_chains([], time_ns)

    def close_day(self) -> None:
        """Close the first business day."""
        cutoff_ns = BEGIN_NS + int(CLOSES_S - 1) * NS - 1
        self.ledger.apply_change(CloseDay(ClosedDay(date.fromisoformat(DATE).toordinal(), cutoff_ns)), self.time_ns)

    def set_lock(self, days_ago: int) -> None:
        """Lock the days in UTC up to `days_ago` days before the first business day, or no day for 0."""
        day = ClosedDay(date.fromisoformat(DATE).toordinal() - days_ago, 0)
        through = ClosedDay(day.day, day.date_ns + DAY_NS - 1) if days_ago else NO_CLOSED_DAY
        version = self.ledger.settings.books.lock.version + 1
        self.ledger.apply_change(SetPeriodLock(PeriodLock(version, through)), self.time_ns)

    def apply_under_lock(self, chain: Chain) -> None:
        """Apply a chain as if every past day were locked, and leave the lock as it is."""
        settings = self.ledger.settings
        self.set_lock(1)
        self.apply(chain)
        self.ledger.settings = settings

    def apply_capped(self, leg: Leg, amount: int) -> None:
        """Apply a balancing leg so that it moves at most `amount`, and store the request as it was sent."""
        self.apply((replace(leg, amount=amount),))
        (self.transfers[leg.id].record.event,) = events_of((leg,))
        self.transfers[leg.id] = self.transfers[leg.id]._replace(leg=leg, chain=(leg,))

    def _ignore_erased_texts(self, leg: Leg) -> Leg:
        """Give the retry of a redacted transfer the stored description and metadata, which are no longer compared."""
        stored = self.transfers.get(leg.id)
        if stored is None or not self.annotations.get_state(leg.id).is_redacted:
            return leg
        have_texts = (leg.description or leg.meta) and (stored.leg.description or stored.leg.meta)
        return replace(leg, description=stored.leg.description, meta=stored.leg.meta) if have_texts else leg

    def apply(self, item: Item, booked_ns: Sequence[int] = (), *, is_refused: bool = False) -> Result:
        """Apply an item, or with `is_refused` only record its ids as refused."""
        is_chain = isinstance(item, tuple)
        events = list(events_of(tuple(map(self._ignore_erased_texts, item)))) if is_chain else [build_command(item)]
        if is_chain and (any(map(exceeds_field_limit, item)) or faults_of(as_words(b"".join(map(pack, events)))).any()):
            return Result(INVALID)
        if isinstance(item, Opening) and exceeds_field_limit(item):
            return Result(INVALID)
        refused_chains = [0] if is_refused and events[0].id not in self.ledger.history else []
        outcomes = [
            result.outcome for result in self.ledger.apply_chains([events], self.time_ns, refused_chains).results
        ]
        if not is_chain:
            if took_effect(outcomes[0]):
                self._store_texts(item)
            return summarize_results(outcomes, ())
        for leg, time_ns in zip(item, booked_ns or [self.time_ns] * len(item), strict=True):
            record = self.ledger.history[id_of(leg.id)]
            if leg.id not in self.transfers:
                moved = self._compute_moved(leg, record) if record.outcome == Outcome.POSTED else 0
                original = self.transfers.get(leg.of)
                follows_expiry = original is not None and original.record.ended is Outcome.RESERVATION_EXPIRED
                self.transfers[leg.id] = ModelTransfer(leg, item, record, time_ns, self.time_ns, moved, follows_expiry)
                if leg.of:
                    self._dependents[leg.of] = (*self._dependents.get(leg.of, ()), self.transfers[leg.id])
        return summarize_results(outcomes, [self.transfers[leg.id].moved for leg in item])

    def _compute_moved(self, leg: Leg, record: StoredRecord) -> int:
        if leg.kind == Kind.RELEASE:
            return self.transfers[leg.of].record.total - self.sum_commits(leg.of)
        return leg.amount if leg.kind == Kind.ADJUST else record.moved

    def sum_commits(self, reservation_id: str) -> int:
        """Return the committed amount of a reservation."""
        return sum(other.moved for other in self.list_dependents(reservation_id) if other.leg.kind == Kind.COMMIT)

    def compute_expired_amount(self, reservation_id: str) -> int:
        """Return the amount that a reservation's expiry freed. Forced commits may have followed it."""
        reservation = self.transfers[reservation_id]
        commits = (other for other in self.list_dependents(reservation_id) if other.leg.kind == Kind.COMMIT)
        return reservation.record.total - sum(commit.moved for commit in commits if not commit.follows_expiry)

    def list_dependents(self, transfer_id: str) -> list[ModelTransfer]:
        """Return the posted commits, releases, adjustments and reversals of a transfer."""
        return [transfer for transfer in self._dependents.get(transfer_id, ()) if transfer.is_posted]

    def _store_texts(self, command: Opening | Update) -> None:
        meta, description = self.account_texts.setdefault(command.name, (command.meta, command.description))
        label = self.labels.setdefault(command.name, command.label)
        if isinstance(command, Update) and command.id not in self.updates:
            self.updates[command.id], self.labels[command.name] = command, command.label or label
            self.account_texts[command.name] = command.meta or meta, command.description or description
            if command.redact:
                self.labels[command.name], self.account_texts[command.name] = "", ("", "")

    def predict(self, operation: object) -> None:
        """Apply an operation as if no fault occurred."""
        if isinstance(operation, Expire):
            self.advance(self.time_ns + (operation.periods * EXPIRY_PERIOD_S + 1) * NS)
        elif isinstance(operation, Close):
            self.close_day()
        elif isinstance(operation, Lock):
            self.set_lock(operation.days_ago)
        elif isinstance(operation, Opening | Update):
            self.apply(operation)
        elif isinstance(operation, Batch) and len(legs_of(operation)) <= REQUEST_ITEMS_MAX:
            for chain in operation.chains:
                self.apply(chain)

    def estimate_account(self, name: str) -> AccountEstimate:
        account = self.ledger.accounts[id_of(name)]
        limits_credits = account.flags & AccountFlag.CREDITS_MUST_NOT_EXCEED_DEBITS
        return AccountEstimate(
            account.available_to_credit() if limits_credits else account.available_to_debit(),
            account.credits.posted - account.debits.posted,
            account.version,
            account.overdraft,
            bool(account.flags & AccountFlag.FROZEN),
        )

    def get_moved(self, transfer_id: str) -> int | None:
        transfer = self.transfers.get(transfer_id)
        return transfer.moved if transfer and transfer.is_posted else None


def read_account(state: StepModel, identity: bytes) -> str:
    """Return the response that reading an account in this model state would produce."""
    account = state.accounts.get(identity)
    if account is None:
        return "no answer: ACCOUNT_NOT_FOUND"
    debits, credits_ = account.debits, account.credits
    is_credit = account.flags & AccountFlag.CREDITS_MUST_NOT_EXCEED_DEBITS
    available = account.available_to_credit() if is_credit else account.available_to_debit()
    reserved = debits.reserved, credits_.reserved
    text = account_text((debits.posted, credits_.posted), reserved, min(available, 2**127 - 1), account.flags)
    for word, limit in zip(("left", "room"), account.velocity_limits, strict=True):
        periods = zip(limit.limits[1:], (limit.day, limit.month), strict=True) if limit else ()
        if left := [max(0, maximum - usage.spent_at(state.time)) for maximum, usage in periods if maximum != NO_LIMIT]:
            text += f", {word} {min(left)}"
    return text + describe_controls([account.controls.blocks & bit for bit in BLOCK_BITS], account.controls.balance_max)

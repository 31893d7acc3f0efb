"""Random histories of one group that end in resharding cutovers.

Three cases are covered: the group gives up accounts, a copy of the group becomes the new group, or another group gives
up accounts that share reservations with this one.
"""

import pickle
from random import Random
from typing import Final

import msgspec
import numpy as np

from engine.core.apply.batch import apply_change, apply_events
from engine.core.apply.batch_io import build_empty_preload
from engine.core.apply.cutover import can_apply_cutover
from engine.core.bounds import SLOTS
from engine.core.cross_group.model.legs import build_transit_id
from engine.core.cross_group.plan import LegGroups, TransactionPlan, build_transaction
from engine.core.cross_group.states import State, Step, StepCommand
from engine.core.cross_group.step_record import build_steps
from engine.core.formats.record_objects import Event, pack
from engine.core.formats.records import AccountFlag, Flag, Kind, Words
from engine.core.ledger_state import LedgerState
from engine.core.model.apply_cutover import CutoverModel
from engine.core.model.rules import is_internal_account
from engine.core.placement import compute_account_slot
from engine.core.settings import Settings, SlotCutover, SlotRange
from engine.core.settings_change import MoveSlots
from tests.support.core.histories import HERE, SECOND, SEED, name, settings
from tests.support.core.model_and_kernel import Twins, account_rows, by_position, reservation_rows
from tests.support.core.step_histories import FAR_ACCOUNTS, OURS, StepHistory, check_balanced
from tests.support.storage.checked_copy import CheckedCopy

FAR: Final = 1
NEW: Final = 5
NEWER: Final = 6
HOLDS_MAX: Final = 12
TIMEOUTS: Final = (0, 1, 5, 200)
_LEDGER: Final = 14
_DECIDED_BY: Final = np.uint64((1 << 48) - 1)
"""Mask for a reservation's ledger-and-groups word. It drops the counterpart group, which is never read."""


def far_slots() -> set[int]:
    """Return the slots of the accounts that belong to other groups in these histories."""
    both = [one for far in FAR_ACCOUNTS for one in (far, far[:-1] + b"c")]
    return {compute_account_slot(one, SEED) for one in both} - {compute_account_slot(one, SEED) for one in HERE}


def placed() -> Settings:
    """Return settings that assign the remote accounts to group 1."""
    owners = np.full(SLOTS, OURS)
    owners[[*far_slots(), *range(SLOTS - 600, SLOTS)]] = FAR
    starts = np.flatnonzero(np.diff(owners, prepend=-1)).tolist()
    ranges = zip(starts, [*starts[1:], SLOTS], strict=True)
    return msgspec.structs.replace(
        settings(), slots=tuple(SlotRange(int(owners[first]), first, end - 1) for first, end in ranges)
    )


class CutTwins(Twins):
    """Runs model and kernel for a source group, and for a copy that becomes a new group in up to two cutovers."""

    def __init__(self, **bounds: int) -> None:
        super().__init__(**bounds)
        self.model = CutoverModel(OURS, **bounds)
        self.replayed = LedgerState(OURS, accounts=1, reservations=1, transactions=1, future_groups=(NEW, NEWER))
        self.copied: CutoverModel | None = None

    def cut(self, cut: SlotCutover, time_ns: int) -> bool:
        """Apply a cutover to the source group and to its copy, and return whether it took effect."""
        if self.copied is None:
            self.copied = pickle.loads(pickle.dumps(self.model))
            self.copied.future_groups = (NEW, NEWER)
        position, before = self.model.next_position, {name: one.counters for name, one in self.model.accounts.items()}
        for model, ledger_state in ((self.model, self.ledger_state), (self.copied, self.replayed)):
            answer = model.apply_change(MoveSlots(cut), time_ns)
            check_checkpoint = CheckedCopy(lambda state=ledger_state: state)
            check_checkpoint()
            applied = apply_change(ledger_state, MoveSlots(cut), time_ns)
            check_checkpoint()
            assert applied.rows.tobytes() == b"".join(answer.rows)
            self.compare(model, ledger_state)
        is_made = self.model.next_position > position
        if is_made and cut.source == OURS and self.copied.group == cut.group:
            check_shared(before, self.model, self.copied)
        return is_made

    def pass_time(self, time_ns: int) -> None:
        """Advance time so that reservations past their deadline expire."""
        assert self.copied is not None
        for model, ledger_state in ((self.model, self.ledger_state), (self.copied, self.replayed)):
            answer = model.apply(b"", time_ns)
            applied = apply_events(ledger_state, np.empty((0, 16), np.uint64), build_empty_preload(0), time_ns)
            assert applied.rows.tobytes() == b"".join(answer.rows)
            self.compare(model, ledger_state)

    def compare(self, model: CutoverModel, ledger_state: LedgerState) -> None:
        """Compare the model with the kernel's state, both as it is and after a save and restore."""
        check_balanced(model)
        scalars, chunks = ledger_state.scalars(), [ledger_state.account_rows().copy()]
        restored = LedgerState.restore(
            model.group,
            ledger_state.settings,
            scalars,
            chunks,
            ledger_state.open_reservations(),
            velocity_rows=ledger_state.velocity_rows(),
            control_rows=ledger_state.control_rows(),
        )
        for one in (ledger_state, restored):
            assert one.account_rows().tobytes() == account_rows(model)
            assert one.velocity_rows().tolist() == model.velocity_rows()
            assert one.control_rows().tolist() == model.control_rows()
            assert holds(one.open_reservations(), model.group) == holds(reservation_rows(model), model.group)
            assert (one.group, one.last_timestamp_ns) == (model.group, model.last_timestamp)
            assert not one.tables.in_doubt.any()
            names = [account for account in model.accounts if not is_internal_account(account)]
            ids = np.frombuffer(bytearray().join(names), np.uint64).reshape(-1, 2)
            is_home = [not model.has_remote_home(account) for account in names]
            assert one.mask_home_accounts(ids).tolist() == (one.find_homes(ids) == one.group).tolist() == is_home


def check_shared(before: dict[bytes, tuple[int, ...]], source: CutoverModel, new: CutoverModel) -> None:
    """Check that a cutover left each account's counters in exactly one group, and that the transit accounts agree."""
    for account, counters in before.items():
        if not is_internal_account(account):
            here, there = (
                (new, source) if source.has_remote_home(account) and not new.has_remote_home(account) else (source, new)
            )
            assert here.accounts[account].counters == counters
            assert not any(there.accounts[account].counters)
    for ledger in source.ledgers:
        nothing = (0, 0, 0, 0)
        ours, theirs = (
            source.accounts.get(build_transit_id(new.group, ledger)),
            new.accounts.get(build_transit_id(OURS, ledger)),
        )
        debits, credits, *held = ours.counters if ours else nothing
        assert (credits, debits, *reversed(held)) == (theirs.counters if theirs else nothing)


def holds(rows: Words, group: int) -> list[list[int]]:
    """Return a group's reservation rows sorted by position, without the unused counterpart group.

    A local reservation gets its own group as coordinator, which means the same to the kernel. The model does this if a
    cutover moves an account of another leg of the reservation's chain.
    """
    rows = rows.copy()
    rows[:, _LEDGER] &= _DECIDED_BY
    rows[rows[:, _LEDGER] >> np.uint64(32) == 0, _LEDGER] |= np.uint64(group + 1 << 32)
    return by_position(rows)


def run_cut_history(random: Random, records: int, drawn: type[StepHistory] = StepHistory) -> tuple[int, int]:
    """Run one random history on model and kernel, followed by two attempted cutovers.

    Returns the number of cutovers that took effect and the number of reservations open before them. Raises
    AssertionError at the first difference.
    """
    twins = CutTwins(expiries_per_record_max=1 << 16)
    history = drawn(random, twins.model)
    twins.settings(placed(), history.next_time())
    twins.apply(history.opening(), history.next_time())
    for _ in range(records):
        if history.chance(2):
            twins.apply(history.batch(), history.next_time())
        else:
            twins.apply_steps(history.steps(), history.next_time())
    _hold(twins, history)
    made, held = 0, twins.ledger_state.open_reservation_count
    for source, group in ((random.choice((OURS, OURS, FAR)), NEW), (random.choice((OURS, FAR, NEW)), NEWER)):
        if twins.ledger_state.open_transaction_count:
            assert not can_apply_cutover(twins.ledger_state, SlotCutover(source, group, ()))
        _end_chains(twins, history)
        made += twins.cut(_draw_cutover(random, twins.model, source, group), history.next_time())
        history.time += random.choice((0, 1, 3, 100)) * SECOND
        twins.pass_time(history.time)
    return made, held


def _hold(twins: CutTwins, history: StepHistory) -> None:
    """Create random local and cross-group reservations, with various coordinators."""
    random, accounts = history.random, twins.model.accounts
    names = [account for account, one in accounts.items() if one.ledger == 1 and not is_internal_account(account)]
    for _ in range(random.randint(0, HOLDS_MAX)):
        debit, credit = random.sample(names, 2)
        fields = {"amount": random.randint(1, 9), "ledger": 1, "flags": Flag.FORCE}
        event = Event(
            kind=Kind.RESERVE, debit=debit, credit=credit, timeout_or_version=random.choice(TIMEOUTS), **fields
        )
        history.fresh += 1
        event = event._replace(id=name(3_000_000 + history.fresh))
        groups = random.choice(((OURS, OURS), (OURS, FAR), (FAR, OURS), (OURS, 2), (FAR, 2)))
        if groups == (OURS, OURS):
            twins.apply([event], history.time)
            continue
        far = random.choice(FAR_ACCOUNTS)
        event = event._replace(debit=event.debit if groups[0] == OURS else far)
        event = event._replace(credit=event.credit if groups[1] == OURS else far[:-1] + b"c")
        chain = build_transaction(
            pack(event), TransactionPlan((LegGroups(*groups),), random.choice((OURS, *set(groups))))
        )
        steps = (Step.DECIDE,) if chain.coordinator == OURS else (Step.RESERVE, Step.HOLD)
        for step in steps if OURS in chain.groups else ():
            twins.apply_steps(
                build_steps([StepCommand(step, OURS, chain, (event.amount,))], [history.time]), history.time
            )


def _end_chains(twins: CutTwins, history: StepHistory) -> None:
    """Release all prepared transactions, because a cutover requires that none is waiting for another group."""
    for logged in [one for one in twins.model.states.values() if one.state is State.RESERVED]:
        twins.apply_steps(build_steps([StepCommand(Step.RELEASE, OURS, logged.transaction)]), history.next_time())


def _draw_cutover(random: Random, model: CutoverModel, source: int, group: int) -> SlotCutover:
    """Return a cutover of a random subset of a group's slots. It usually pins the split accounts, as it must."""
    slots = [slot for slot, owner in enumerate(model.slot_owners) if owner == source and random.random() < 0.5]
    heads = [account for account, one in model.accounts.items() if one.flags & AccountFlag.BUCKET]
    pinned = b"".join(account for account in heads if compute_account_slot(account, SEED) in slots)
    pinned = b"" if random.random() < 0.05 and source == OURS else pinned
    return SlotCutover(source, group, tuple((slot, slot) for slot in slots), pinned_accounts=pinned or msgspec.UNSET)

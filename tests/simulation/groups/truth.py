"""An independent checker that follows the groups' logs and verifies the invariants at every log index.

It takes each record and its results from the first replica that applies it. All other replicas must have the same state
hash at that index. Transaction states, posted ids and balances are kept in plain dictionaries that share nothing with
the kernel's tables.
"""

from collections import Counter
from collections.abc import Iterator
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

from engine.core.apply.batch_io import NO_POSITION
from engine.core.cross_group.batched_transactions import batched_digests
from engine.core.cross_group.runs.request import RunRequest, decode_runs
from engine.core.cross_group.runs.results import CombinedResults, RunResults
from engine.core.cross_group.states import State, Step
from engine.core.cross_group.step_record import decode_steps, is_run_payload
from engine.core.cross_group.step_responses import IN_DOUBT, ON_RECORD, SHORT, StepResponses
from engine.core.formats.log_record import LogRecord, RecordKind, decode_log_record
from engine.core.formats.records import RECORD_BYTES, TIMESTAMP, AccountFlag, Flag, Kind, Words, as_words
from engine.core.outcomes import Outcome, is_conflict
from engine.core.placement import compute_account_slot
from engine.core.reshard_history import build_moved_slot_mask
from engine.core.settings import NEWEST_HASH_VERSION
from engine.core.settings_change import MoveSlots, decode_change
from engine.storage.apply.state_machine import StateMachine
from tests.simulation.groups.layout import HASH_SEED
from tests.simulation.groups.workload import names_of
from tests.simulation.history import Violation

EFFECTIVE = (State.POSTED, State.HELD)
MOVING = (Kind.POST, Kind.COMMIT, Kind.REVERSE)
TRANSIT = b"\xff" * 8

STORES_NOTHING = ON_RECORD | SHORT | IN_DOUBT
UNTRUE = frozenset(
    {
        *(Outcome.LEDGER_UNKNOWN, Outcome.ACCOUNT_IN_ANOTHER_GROUP),
        *(Outcome.DEBIT_ACCOUNT_UNKNOWN, Outcome.CREDIT_ACCOUNT_UNKNOWN),
    }
)
"""Outcomes that no caller may receive, because every account in the workload exists."""
RUN_EVENTS = (
    *("records of runs", "reserved by runs", "skipped by participants", "decided by runs", "skipped by coordinators"),
    *("settled", "settled too late"),
)
"""The events that `Truth.run_counts` counts. A settlement is too late if its transaction was already committed."""


class ChainState(NamedTuple):
    """A group's recorded state for one transaction id."""

    digest: bytes
    """The transaction's digest, or its packed rows if the transaction is local."""
    state: State
    decides: bool
    outcomes: tuple[int, ...]
    """The outcome of each leg, as recorded in this group."""
    decider: int
    body: bytes


class Stored(NamedTuple):
    """The fields of a journal row that the checker uses."""

    identity: bytes
    debit: bytes
    credit: bytes
    amount: int
    ledger: int
    kind: int
    outcome: int


class LoggedStep(NamedTuple):
    """A step that changed a group's state. A transfer of a run or settlement counts as the equivalent ordinary step."""

    step: Step
    transaction_id: bytes
    digest: bytes
    coordinator: int
    body: bytes
    sides: list[tuple[int, int]]


class Truth:
    """Tracks the expected state of all groups and checks the invariants against it."""

    def __init__(self, groups: int, homes: dict[bytes, int]) -> None:
        """Start with empty logs. `homes` maps each account to its group."""
        self.homes = homes
        self.last_index: dict[int, int] = {}
        """The highest log index that any replica has applied, per group."""
        self.hashes: dict[tuple[int, int], bytes] = {}
        self.positions: dict[int, int] = dict.fromkeys(range(groups), 0)
        self.states: dict[tuple[int, bytes], ChainState] = {}
        """The state of each transaction, keyed by (group, transaction id)."""
        self.registered: dict[tuple[int, bytes], bytes] = {}
        """The digest of the transaction that first used an id, keyed by (group, leg id).

        Local transfers store the id.
        """
        self._reserved: dict[tuple[int, bytes], bytes] = {}
        """The rows that a group prepared or refused, keyed by (group, transaction id)."""
        self.posted: dict[bytes, tuple[int, bytes]] = {}
        """The coordinator and the rows of the transaction that posted each leg, keyed by leg id."""
        self.bodies: dict[bytes, dict[tuple[int, bytes], tuple[int, ...]]] = {}
        """For each transaction's rows, the outcomes that each coordinator recorded, keyed by (group, digest)."""
        self.balances: dict[tuple[int, bytes], list[int]] = {}
        """Posted debits and credits, keyed by (group, account)."""
        self.told: dict[bytes, tuple[int, ...]] = {}
        self.before_cut: set[bytes] = set()
        """The ids of transactions that some group had recorded before a cutover."""
        self.indexes = 0
        self.steps: dict[Step, int] = dict.fromkeys(Step, 0)
        self.run_counts: Counter[str] = Counter()
        """How often each event in `RUN_EVENTS` occurred."""
        self._run_reservations: dict[tuple[int, int], tuple[LoggedStep, int]] = {}
        """The step and the timestamp of each transfer that a run reserved, keyed by (group, journal position)."""

    # -- applied records

    def applied(self, group: int, machine: StateMachine, rows: Words, log_index: int, record: bytes, gave: Any) -> None:
        """Check a record that a replica has just applied for the first time in its current process."""
        before = self.hashes.setdefault((group, log_index), machine.state_hash)
        require(before == machine.state_hash, f"I12: two replicas of group {group} differ at log index {log_index}")
        if log_index <= self.last_index.get(group, 0):
            return
        self.last_index[group] = log_index
        self.indexes += 1
        self._follow(group, rows, machine.ledger_state.next_position - len(rows), decode_log_record(record), gave)
        self._check_book(group, machine)

    def _follow(self, group: int, rows: Words, first_position: int, record: LogRecord, gave: Any) -> None:
        stored = stored_rows(rows)
        if isinstance(gave, CombinedResults):
            count, end = len(gave.transfers), gave.runs.first_position - first_position
            self._events(group, np.array(record.rows[:count]), gave.transfers, stored_rows(rows[:end]))
            self._follow(group, rows[end:], first_position + end, record._replace(rows=record.rows[count:]), gave.runs)
        elif record.kind == RecordKind.STEPS and is_run_payload(record.extra):
            self._follow_runs(group, decode_runs(np.array(record.rows), record.extra), gave, rows, first_position)
        elif record.kind == RecordKind.STEPS:
            self._steps(group, record, gave, stored)
        elif record.kind == RecordKind.EVENTS:
            self._events(group, np.array(record.rows), gave, stored)
        elif record.kind == RecordKind.CHANGE:
            self._cut(group, decode_change(record.extra), len(rows) > 0)

    def _cut(self, group: int, change: Any, is_made: bool) -> None:
        """Move the balances of resharded accounts to the new group, offset by the transit accounts."""
        if not isinstance(change, MoveSlots) or change.cut.source != group or not is_made:
            return
        self.before_cut |= {chain_id for _, chain_id in self.states}
        slots, new = build_moved_slot_mask(change.cut), change.cut.group
        for (at, account), (debits, credits) in list(self.balances.items()):
            if (
                at != group
                or account[:8] == TRANSIT
                or not slots[compute_account_slot(account, HASH_SEED, NEWEST_HASH_VERSION)]
            ):
                continue
            self.balances[new, account], self.balances[group, account] = [debits, credits], [0, 0]
            self._carry((group, transit_with(new)), debits, credits)
            self._carry((new, transit_with(group)), credits, debits)
        self.homes.update(
            {one: new for one in self.homes if slots[compute_account_slot(one, HASH_SEED, NEWEST_HASH_VERSION)]}
        )

    def _carry(self, account: tuple[int, bytes], debits: int, credits: int) -> None:
        sums = self.balances.setdefault(account, [0, 0])
        sums[0], sums[1] = sums[0] + debits, sums[1] + credits

    def _events(self, group: int, rows: Words, results: npt.NDArray[np.void], stored: list[Stored]) -> None:
        by_id = {one.identity: one for one in stored if one.kind < Kind.CREATE_ACCOUNT}
        for identity in by_id:
            self.registered.setdefault((group, identity), identity)
        for chain in chains_of(rows):
            body = rows[chain].tobytes()
            kept = [by_id.get(identity) for identity in ids_of(body)]
            fresh = all(int(one["position"]) != NO_POSITION and not one["flags"] for one in results[chain])
            if not fresh or any(one is None for one in kept):
                continue
            legs = [one for one in kept if one is not None]
            logged = ChainState(body, State.NONE, True, tuple(one.outcome for one in legs), group, body)
            self.states[group, body[:16]] = logged
            self._decided(group, body, logged)
            for leg in legs:
                self._book(group, leg, (group, group))

    def _steps(self, group: int, record: LogRecord, answers: StepResponses, stored: list[Stored]) -> None:
        steps = decode_steps(np.array(record.rows), record.extra)
        at = len(stored)
        changed = [at for at, flags in enumerate(answers.entries["flags"].tolist()) if not flags & STORES_NOTHING]
        at -= sum(int(steps.steps["rows"][number]) for number in changed)
        require(at >= 0, f"I14: group {group} answered a change that its journal does not have")
        for number in changed:
            one = steps.steps[number]
            first, count = int(one["first_row"]), int(one["rows"])
            body = np.ascontiguousarray(steps.rows[first : first + count]).tobytes()
            sides = [(int(debit), int(credit)) for debit, credit in steps.sides[first : first + count]]
            step = LoggedStep(
                Step(one["step"]), one["chain_id"].tobytes(), one["digest"].tobytes(), int(one["decider"]), body, sides
            )
            self._step(group, step, stored[at : at + count], State(answers.entries["state"][number]))
            at += count

    def _follow_runs(
        self, group: int, request: RunRequest, results: RunResults, rows: Words, first_position: int
    ) -> None:
        """Check that a record of runs stored exactly the transfers that it accepted or settled, and follow them."""
        self.run_counts["records of runs"] += 1
        new_rows = (
            (first_position + index, int(row[TIMESTAMP]), stored)
            for index, row in enumerate(rows)
            for stored in stored_rows(row[None])
        )
        accepted_count = 0
        for index, step in enumerate(list_run_steps(request)):
            is_reserving = step.step is Step.RESERVE
            if index in results.skipped:
                self.run_counts["skipped by participants" if is_reserving else "skipped by coordinators"] += 1
                continue
            name = f"{names_of(step.body)} in a run of group {group}"
            position, timestamp_ns, stored = take_row(new_rows, step, name)
            reported = (results.first_position + accepted_count, results.first_timestamp_ns + accepted_count)
            require(reported == (position, timestamp_ns), f"I14: {name} is not stored at the reported {reported}")
            require((group, step.transaction_id) not in self.registered, f"I2: {name} has an id that is in use")
            self._step(group, step, [stored], State.RESERVED if is_reserving else State.POSTED)
            if is_reserving:
                self._run_reservations[group, position] = step, timestamp_ns
            self.run_counts["reserved by runs" if is_reserving else "decided by runs"] += 1
            accepted_count += 1
        for step in self._list_settled_steps(group, request):
            name = f"the settlement of {names_of(step.body)} in group {group}"
            self._require_decided(
                name, step.step, self.states.get((step.coordinator, step.transaction_id)), step.digest
            )
            if self.states[group, step.transaction_id].state is State.RESERVED:
                self._step(group, step, [take_row(new_rows, step, name)[2]], State.COMMITTED)
                self.run_counts["settled"] += 1
            else:
                self.run_counts["settled too late"] += 1
        require(next(new_rows, None) is None, f"I14: group {group} stored a row that no run or settlement explains")

    def _list_settled_steps(self, group: int, request: RunRequest) -> Iterator[LoggedStep]:
        """Yield the COMMIT step of each transfer that the settlements name, which a run must have reserved."""
        for first_position, first_prepared_ns, _, last_word in request.settlements.tolist():
            for offset in range(last_word & 0xFFFF_FFFF):
                name = f"a settlement of position {first_position + offset} in group {group}"
                require((group, first_position + offset) in self._run_reservations, f"I9: no run reserved for {name}")
                step, prepared_ns = self._run_reservations[group, first_position + offset]
                is_same = (prepared_ns, step.coordinator) == (first_prepared_ns + offset, last_word >> 32)
                require(is_same, f"I9: {name} has the wrong time or coordinator")
                yield step._replace(step=Step.COMMIT)

    def _step(self, group: int, logged_step: LoggedStep, rows: list[Stored], state: State) -> None:
        step, chain_id, digest, decider, body, sides = logged_step
        outcomes = tuple(row.outcome for row in rows)
        before, name = self.states.get((group, chain_id)), f"{step.name} of {names_of(body)} in group {group}"
        self.steps[step] += 1
        if step is Step.EXPIRE and chain_id in self.before_cut:
            return  # The transaction's digest changed when its accounts moved.
        if step in (Step.RESERVE, Step.DECIDE, Step.ABORT):
            require(before is None, f"PLAN: {name}, which has that id on record: {before and before.state.name}")
            self._reserved[group, chain_id] = body
            for identity in ids_of(body):
                self.registered.setdefault((group, identity), digest)
        else:
            require(before is not None and before.digest == digest, f"PLAN: {name}, of another plan than it reserved")
        whole = body if before is None else before.body  # Later steps carry only this group's legs.
        logged = ChainState(digest, state, group == decider, outcomes, decider, whole)
        if step in (Step.DECIDE, Step.ABORT):
            if state in EFFECTIVE:
                self._require_reserved(name, chain_id, digest, sides, decider)
            self._decided(group, body, logged)
        elif step is not Step.RESERVE:
            taken = self._is_taken(decider, self._reserved[group, chain_id], digest)
            decided = self.states.get((decider, chain_id))
            # A transfer whose original's accounts moved is released and then refused, without a decision.
            has_moved = decided is None and chain_id in self.before_cut
            if step is not Step.RELEASE or not (taken or has_moved):
                self._require_decided(name, step, decided, digest)
        if step is not Step.EXPIRE:
            self.states[group, chain_id] = logged
        if state in (*EFFECTIVE, State.COMMITTED) and step is not Step.EXPIRE:
            for row, side in zip(rows, sides, strict=True):
                self._book(group, row, side)

    def _require_reserved(
        self, name: str, chain_id: bytes, digest: bytes, sides: list[tuple[int, int]], decider: int
    ) -> None:
        for other in sorted({group for side in sides for group in side} - {decider}):
            logged = self.states.get((other, chain_id))
            secured = logged is not None and logged.digest == digest and logged.state is State.RESERVED
            require(secured, f"I9: {name} posts what group {other} has not secured: {logged and logged.state.name}")

    def _is_taken(self, decider: int, body: bytes, digest: bytes) -> bool:
        """Return whether the coordinator can never decide a transaction, because another one took one of its ids."""
        return any(self.registered.get((decider, identity), digest) != digest for identity in ids_of(body))

    def _require_decided(self, name: str, step: Step, decided: ChainState | None, digest: bytes) -> None:
        require(decided is not None, f"I9: {name}, though its coordinator has none on record")
        if decided is None:
            return
        posted = decided.digest == digest and decided.state in EFFECTIVE
        require(posted == (step is not Step.RELEASE), f"I9: {name}, though its coordinator is {decided.state.name}")

    def _decided(self, group: int, body: bytes, logged: ChainState) -> None:
        """Record a decision, and check that the transaction has one outcome and that no id is posted twice."""
        outcomes = self.bodies.setdefault(body, {})
        outcomes[group, logged.digest] = logged.outcomes
        require(len(set(outcomes.values())) == 1, f"I3: {names_of(body)} has several outcomes: {outcomes.values()}")
        if Outcome.POSTED not in logged.outcomes:
            return
        require(
            set(logged.outcomes) == {Outcome.POSTED}, f"I9: {names_of(body)} took effect in part: {logged.outcomes}"
        )
        for identity in ids_of(body):
            before = self.posted.setdefault(identity, (group, body))
            require(before == (group, body), f"I2: {names_of(identity)} was posted by group {before[0]} and by {group}")

    def _book(self, group: int, row: Stored, side: tuple[int, int]) -> None:
        if row.outcome != Outcome.POSTED or row.kind not in MOVING or group not in side:
            return
        accounts = [
            account if at == group else TRANSIT + (1 | at << 16 | row.ledger << 32).to_bytes(8, "little")
            for account, at in zip((row.debit, row.credit), side, strict=True)
        ]
        if row.kind == Kind.REVERSE:
            accounts.reverse()
        for place, account in enumerate(accounts):
            self.balances.setdefault((group, account), [0, 0])[place] += row.amount

    def _check_book(self, group: int, machine: StateMachine) -> None:
        ledger_state = machine.ledger_state
        require(
            ledger_state.next_position >= self.positions[group], f"I14: the journal of group {group} became shorter"
        )
        self.positions[group] = ledger_state.next_position
        rows = ledger_state.account_rows()
        sums = rows[:, 2:10:2].astype(np.int64).sum(axis=0).tolist()
        where = f"of group {group} at log index {self.last_index[group]}"
        require(not rows[:, 3:10:2].any(), f"I5: a balance {where} is beyond all that there is")
        require(sums[0] == sums[1], f"I1: debits are {sums[0]}, credits {sums[1]} {where}")
        require(sums[2] == sums[3], f"I1: {sums[2]} is reserved on the debit side, {sums[3]} on the other {where}")
        for row in rows.tolist():
            identity = row[0].to_bytes(8, "little") + row[1].to_bytes(8, "little")
            posted = self.balances.get((group, identity), [0, 0])
            require([row[2], row[4]] == posted, f"I7: {account_name(identity)} {where} has {row[2:6:2]}, not {posted}")
            if row[14] >> 16 & AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS:
                left = row[4] - row[2] - row[6]
                require(left >= 0, f"I5: {account_name(identity)} {where} has {left} left")

    # -- responses to clients

    def answered(self, body: bytes, outcomes: tuple[int, ...]) -> None:
        """Check that the outcomes a client received match the logs and all earlier responses."""
        name = names_of(body)
        require(UNTRUE.isdisjoint(outcomes), f"I3: {name} was told {outcomes}, though its accounts are there")
        before = self.told.setdefault(body, outcomes)
        require(before == outcomes, f"I3: {name} was told {before}, and then {outcomes}")
        logged = set(self.bodies.get(body, {}).values())
        if Outcome.POSTED in outcomes:
            require(logged == {outcomes}, f"I2: {name} was told to be posted; the logs say {logged or 'nothing'}")
            self._require_credited(body)
        elif not any(is_conflict(one) for one in outcomes):
            logged = logged or self._standoff(body)
            require(logged == {outcomes}, f"I3: {name} was told {outcomes}; the logs say {logged or 'nothing'}")
        else:
            took = any(Outcome.POSTED in one for one in logged)
            require(not took, f"I3: {name} was told {outcomes}; the logs say {logged}")

    def _standoff(self, body: bytes) -> set[tuple[int, ...]]:
        """Return the expected outcomes of deadlocked plans, or an empty set if there is no deadlock.

        If the coordinator of each plan has recorded another plan for the same transfers, no plan can be decided. The
        outcome is then the refusal of the lowest-numbered group that refused, or an abort.
        """
        states = {group: logged for (group, _), logged in sorted(self.states.items()) if logged.body == body}
        plans = {logged.digest: logged.decider for logged in states.values()}
        if not all(at in states and states[at].digest != digest for digest, at in plans.items()):
            return set()
        refused = [logged.outcomes for group, logged in states.items() if logged.state is State.REFUSED]
        legs = len(ids_of(body))
        aborted = (int(Outcome.CHAIN_ABORTED), *(int(Outcome.CHAIN_FAILED),) * (legs - 1))
        return {refused[0] if refused else aborted}

    def _require_credited(self, body: bytes) -> None:
        """Check that acknowledged money is spendable, which requires every credited group to have committed."""
        group, _ = self.posted[body[:16]]
        for (at, chain_id), logged in self.states.items():
            if chain_id == body[:16] and at != group and at in self.credited(body):
                done = logged.state in (State.COMMITTED, State.HELD)
                require(done, f"I10: {names_of(body)} was announced while group {at} is {logged.state.name}")

    def credited(self, body: bytes) -> set[int]:
        """Return the home groups of the accounts that a transaction credits."""
        found = set()
        for at in range(0, len(body), RECORD_BYTES):
            reverses, reserves = body[at + 122] == Kind.REVERSE, body[at + 122] in (Kind.RESERVE, Kind.RELEASE)
            account = body[at + 16 : at + 32] if reverses else body[at + 32 : at + 48]
            if not reserves:
                found.add(self.homes[account])
        return found

    # -- at rest

    def check_transits(self, groups: int) -> None:
        """Check I9 on an idle cluster: the transit balances of each pair of groups cancel out."""
        for one in range(groups):
            for other in range(one):
                ours, theirs = self._transit(one, other), self._transit(other, one)
                require(ours == -theirs, f"I9: transit of groups {one} and {other} differs: {ours} and {theirs}")

    def _transit(self, group: int, other: int) -> int:
        debits, credits = self.balances.get(
            (group, TRANSIT + (1 | other << 16 | 1 << 32).to_bytes(8, "little")), (0, 0)
        )
        return credits - debits


def list_run_steps(request: RunRequest) -> Iterator[LoggedStep]:
    """Yield the ordinary step that each transfer of the runs stands for."""
    if not len(request.rows):
        return
    steps = [Step(word >> 32 & 0xFF) for word in request.runs[:, 0].tolist() for _ in range(word & 0xFFFF_FFFF)]
    digests = batched_digests(request.rows, request.sides)
    for step, row, digest, (debit, credit) in zip(steps, request.rows, digests, request.sides.tolist(), strict=True):
        yield LoggedStep(step, row.tobytes()[:16], digest.tobytes(), credit, row.tobytes(), [(debit, credit)])


def take_row(new_rows: Iterator[tuple[int, int, Stored]], step: LoggedStep, name: str) -> tuple[int, int, Stored]:
    """Return the position, timestamp and fields of the next journal row, which must be the row of `step`."""
    new_row = next(new_rows, None)
    outcome = Outcome.SECURED if step.step is Step.RESERVE else Outcome.POSTED
    expected = stored_rows(as_words(step.body))[0]._replace(outcome=outcome)
    if new_row is None or new_row[2] != expected:
        raise Violation(f"I14: {name} must be stored as {expected}, but the journal has {new_row}")
    return new_row


def transit_with(group: int) -> bytes:
    """Return the id of the transit account with a group."""
    return TRANSIT + (1 | group << 16 | 1 << 32).to_bytes(8, "little")


def stored_rows(rows: Words) -> list[Stored]:
    """Decode journal rows, skipping settings, account creations and expiries that the group decided itself."""
    found = []
    for row in rows:
        kind, meta = int(row[15]) >> 16 & 0xFF, int(row[15])
        if kind in (Kind.SETTINGS, Kind.CREATE_ACCOUNT) or (kind == Kind.EXPIRE and not meta >> 61):
            continue
        data = row.tobytes()
        amount = int(row[6]) | int(row[7]) << 64
        found.append(
            Stored(data[:16], data[16:32], data[32:48], amount, int(row[14]) & 0xFFFFFFFF, kind, meta >> 32 & 0xFFFF)
        )
    return found


def chains_of(rows: Words) -> Iterator[slice]:
    """Yield the row range of each transfer or chain in a batch."""
    first = 0
    for at in range(len(rows)):
        if not int(rows[at, 15]) >> 24 & Flag.LINKED:
            yield slice(first, at + 1)
            first = at + 1


def ids_of(body: bytes) -> list[bytes]:
    """Return the ids of a chain's legs."""
    return [body[at : at + 16] for at in range(0, len(body), RECORD_BYTES)]


def account_name(identity: bytes) -> str:
    """Return a readable name for an account id."""
    if identity[:8] == TRANSIT:
        return f"transit to group {int.from_bytes(identity[10:12], 'little')}"
    return identity.rstrip(b"\0").decode()


def require(condition: bool, sentence: str) -> None:
    """Raise `Violation` with the given message unless the condition holds."""
    if not condition:
        raise Violation(sentence)

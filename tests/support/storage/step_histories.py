"""Random histories of several groups, with cross-group transactions driven as by routers and recovery workers.

Each group is a separate store that is never restarted. Its log is kept, so that tests can replay it on another store.
Steps arrive late, repeated and out of order, drivers act on stale states, and transactions depend on earlier
transactions.
"""

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, Final, NamedTuple, TypeAlias

import numpy as np

from engine.core.accounts.velocity_limits import with_limits
from engine.core.cross_group.driver import DriverContext, next_steps
from engine.core.cross_group.id_claims import ClaimResults
from engine.core.cross_group.plan import (
    LegGroups,
    OriginalPlacement,
    PlannedTransaction,
    TransactionPlan,
    build_transaction,
    plan_in_one_group,
    plan_transaction,
)
from engine.core.cross_group.runs.results import CombinedResults, RunResults
from engine.core.cross_group.states import Step, StepCommand, TransactionState
from engine.core.cross_group.step_record import build_steps, encode_steps, join_steps, step_time_ns
from engine.core.cross_group.step_responses import StepResponses, read_states
from engine.core.formats.log_record import Caller, RecordKind, encode_log_record
from engine.core.formats.record_objects import Event, pack, unpack
from engine.core.formats.records import AMOUNT_ALL, RECORD_DTYPE, AccountFlag, Flag, Kind
from engine.core.placement import compute_account_slot
from engine.core.settings import Ledger, Settings, SlotRange
from engine.core.split.buckets import build_bucket_row
from engine.service.split.buckets import read_bucket_states
from engine.storage.apply.state_machine import StateMachine
from engine.storage.folder import FolderIdentity, open_folder
from engine.storage.journal.step_rows import read_remote_times
from engine.storage.recovery import StoreLimits, open_state_machine
from tests.support.core.run_requests import Run, Settlement, build_request, encode_run_record
from tests.support.storage.histories import GENESIS_NS, ROOMY, kill, number_id, record_of, settings_record

GROUPS: Final = 3
SETTINGS: Final = Settings(
    cluster_id="0" * 32,
    hash_seed=0x1234_5678_9ABC_DEF0,
    ledgers=(Ledger(1, "EUR", 2), Ledger(2, "USD", 2)),
    slots=(SlotRange(0, 0, 1365), SlotRange(1, 1366, 2730), SlotRange(2, 2731, 4095)),
)
ACCOUNTS_PER_GROUP: Final = 5
AMOUNT_MAX: Final = 60
Row: TypeAlias = Any


class Logged(NamedTuple):
    """One record of a group's log, with its result and the state hash after it."""

    record: bytes
    answer: Any
    state_hash: bytes


def plain_answer(answer: Any) -> Any:
    """Convert a record's results to plain values that can be compared with `==`."""
    if isinstance(answer, StepResponses):
        return (answer.entries.tobytes(), answer.amounts.tobytes(), answer.reservations.tobytes(), answer.transactions)
    if isinstance(answer, CombinedResults | ClaimResults):
        return tuple(map(plain_answer, answer))
    if isinstance(answer, RunResults):
        return (answer.first_position, answer.first_timestamp_ns, answer.skipped.tolist())
    return answer.tolist()


def group_of(account: bytes) -> int:
    """Return the group that owns an account before any resharding."""
    slot = compute_account_slot(account, SETTINGS.hash_seed)
    return next(one.group for one in SETTINGS.slots if one.first <= slot <= one.last)


def limiting(account: bytes, ledger: int = 1) -> Event:
    """Return an account's first update, with velocity limits low enough for random histories to reach."""
    update = Event(b"u" + account[1:], Kind.UPDATE_ACCOUNT, account, amount=50, ledger=ledger, timeout_or_version=1)
    return with_limits(update, (50, 150, 900, None, 200, None))


class Sent(NamedTuple):
    """A leg that was sent, and that later transfers may name as their original."""

    row: Row
    original: OriginalPlacement


class World:
    """The state of a multi-group history: the groups, their logs and the states that drivers have seen."""

    sends_runs = False
    """Whether plain posts are tried as runs and settlements before their ordinary steps."""

    def __init__(self, machines: Sequence[StateMachine], seed: int, *, splits: bool = False) -> None:
        """Create the accounts. If `splits` is set, two of them get a bucket in every group."""
        self.rng = np.random.default_rng(seed)
        self.machines = machines
        self.logs: list[list[Logged]] = [[] for _ in machines]
        self.time_ns = GENESIS_NS
        self.next_id = 1
        self.chains: list[PlannedTransaction] = []
        self.states: dict[bytes, dict[int, TransactionState]] = {}
        self.legs: list[Sent] = []
        self.late: list[StepCommand] = []
        self.accounts: dict[int, list[bytes]] = {group: [] for group in range(len(machines))}
        self.split: list[bytes] = []
        self.shares: list[list[bytes]] = []
        """For each split account, its share account in each group."""
        self._open()
        if splits:
            self._split([self.accounts[0][2], self.accounts[1][0]])

    def run(self, records: int) -> None:
        """Run `records` random rounds, each of which logs local transfers or cross-group steps."""
        for _ in range(records):
            if self.rng.random() < 0.25:
                self._local()
            else:
                self._drive()

    def limit(self) -> None:
        """Give every account velocity limits. Split accounts refuse the update."""
        for group, accounts in self.accounts.items():
            rows = b"".join(map(pack, map(limiting, accounts)))
            self.log(group, record_of(np.frombuffer(rows, RECORD_DTYPE), self._tick()))

    def group_of(self, account: bytes) -> int:
        """Return the group that currently owns an account."""
        return group_of(account)

    # -- logs

    def log(self, group: int, record: bytes) -> Any:
        machine = self.machines[group]
        answer = machine.apply(machine.applied_index + 1, 1, record)
        self.logs[group].append(Logged(record, plain_answer(answer), machine.state_hash))
        return answer

    def _open(self) -> None:
        number = 0
        while any(len(found) < ACCOUNTS_PER_GROUP for found in self.accounts.values()):
            account = number_id(1_000_000 + number)
            self.accounts[self.group_of(account)].append(account)
            number += 1
        for group, accounts in self.accounts.items():
            rows = np.zeros(len(accounts), RECORD_DTYPE)
            rows["kind"], rows["ledger"], rows["code"] = Kind.CREATE_ACCOUNT, 1, 7
            for at, (row, account) in enumerate(zip(rows, accounts, strict=True)):
                row["id"] = account
                if at % 3 == 2:
                    row["flags"], row["amount_low"] = AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS, 50
            self.log(group, settings_record(SETTINGS))
            self.log(group, record_of(rows, self._tick()))

    def _split(self, accounts: list[bytes]) -> None:
        """Create the accounts' buckets in every group, home group first, and then repeat the request at home."""
        self.split = accounts
        for account in accounts:
            (state,) = read_bucket_states(
                self.machines[self.group_of(account)].ledger_state, np.frombuffer(account, "<u8").reshape(1, 2)
            )
            row = build_bucket_row(account, ledger=1, code=7, flags=int(state["flags"]), version=int(state["version"]))
            home = self.group_of(account)
            for group in (home, *(other for other in range(len(self.machines)) if other != home), home):
                self.log(group, record_of(np.frombuffer(row, RECORD_DTYPE), self._tick()))
        self._look_up_shares()

    def _look_up_shares(self) -> None:
        ids = np.frombuffer(b"".join(self.split), "<u8").reshape(-1, 2)
        found = [read_bucket_states(machine.ledger_state, ids)["share_id"] for machine in self.machines]
        self.shares = [[by_group[number].tobytes() for by_group in found] for number in range(len(self.split))]

    def _move(self) -> PlannedTransaction:
        """Build a transaction that moves a split account's money from one group's bucket to another's."""
        shares = self._some(self.shares)
        giver, taker = (int(one) for one in self.rng.choice(len(shares), 2, replace=False))
        row = np.zeros(1, RECORD_DTYPE)
        row["id"], row["kind"], row["ledger"] = self._id(), Kind.POST, 1
        row["debit"], row["credit"] = shares[giver], shares[taker]
        row["amount_low"] = int(self.rng.integers(1, AMOUNT_MAX))
        return build_transaction(row.tobytes(), TransactionPlan((LegGroups(giver, taker),), taker))

    def _tick(self) -> int:
        self.time_ns += int(self.rng.integers(-200_000_000, 1_500_000_000))
        return self.time_ns

    def _id(self) -> bytes:
        self.next_id += 1
        return number_id(self.next_id)

    # -- local records

    def _local(self) -> None:
        group = int(self.rng.integers(len(self.machines)))
        rows = np.zeros(int(self.rng.integers(0, 4)), RECORD_DTYPE)
        for row in rows:
            self._fill(row, self.accounts[group])
            if self.split and self.rng.random() < 0.5:
                row[str(self.rng.choice(["debit", "credit"]))] = self._some(self.split)
                if row["debit"] == row["credit"]:
                    row["debit"] = self.accounts[group][1]
            if self.chains and self.rng.random() < 0.2:
                again = np.frombuffer(self._some(self.chains).rows, RECORD_DTYPE)
                row["id"] = again[int(self.rng.integers(len(again)))]["id"]
                if self.rng.random() < 0.5:
                    for name in RECORD_DTYPE.names or ():
                        row[name] = again[0][name]
                    row["flags"] &= 255 - Flag.LINKED
        for row in rows:
            sides = tuple(self.group_of(row[name].tobytes()) for name in ("debit", "credit"))
            if sides == (group, group):
                self.legs.append(Sent(row.copy(), OriginalPlacement(LegGroups(group, group), group)))
        self.log(group, record_of(rows, self._tick()))

    def _fill(self, row: Row, accounts: Sequence[bytes]) -> None:
        debit, credit = self.rng.choice(len(accounts), 2, replace=False)
        row["id"], row["debit"], row["credit"] = self._id(), accounts[debit], accounts[credit]
        row["ledger"], row["kind"] = 1, Kind.POST
        row["amount_low"] = int(self.rng.integers(1, AMOUNT_MAX))
        if self.rng.random() < 0.4:
            row["kind"], row["timeout_s"] = Kind.RESERVE, int(self.rng.choice([0, 1, 3, 20]))
        if self.rng.random() < 0.2:
            row["effective_at"] = GENESIS_NS + int(self.rng.integers(0, 40)) * 1_000_000_000

    def _some(self, things: Sequence[Any]) -> Any:
        """Pick a random item, favoring recent ones."""
        recent = things[-6:] if self.rng.random() < 0.7 else things
        return recent[int(self.rng.integers(len(recent)))]

    # -- cross-group transactions

    def _new_chain(self) -> PlannedTransaction | None:
        if self.shares and self.rng.random() < 0.3:
            return self._move()
        legs = int(self.rng.choice([1, 1, 1, 1, 2, 3]))
        everywhere = [account for accounts in self.accounts.values() for account in accounts]
        rows, originals = np.zeros(legs, RECORD_DTYPE), dict[int, OriginalPlacement]()
        for leg, row in enumerate(rows):
            self._fill(row, everywhere)
            if self.legs and self.rng.random() < 0.45:
                sent = self._some(self.legs)
                self._follow(row, sent.row)
                if self.rng.random() < 0.85:
                    originals[leg] = sent.original
            elif legs == 1 and row["kind"] == Kind.POST and self.rng.random() < 0.2:
                row["flags"] = int(self.rng.choice([Flag.BALANCING_DEBIT, Flag.BALANCING_CREDIT]))
            if leg + 1 < legs:
                row["flags"] |= Flag.LINKED
        if self.chains and self.rng.random() < 0.1:
            rows[-1]["id"] = np.frombuffer(self._some(self.chains).rows, RECORD_DTYPE)[-1]["id"]
        if len({row["id"].tobytes() for row in rows}) < legs:
            return None
        sides = [LegGroups(*(self.group_of(row[name].tobytes()) for name in ("debit", "credit"))) for row in rows]
        packed = rows.tobytes()
        chain = (
            plan_in_one_group(packed, sides) if self.rng.random() < 0.03 else plan_transaction(packed, sides, originals)
        )
        if not isinstance(chain, PlannedTransaction) or not chain.is_cross_group:
            return None
        self.legs += [
            Sent(row.copy(), OriginalPlacement(side, chain.coordinator))
            for row, side in zip(rows, chain.plan.sides, strict=True)
        ]
        return chain

    def _follow(self, row: Row, followed: Row) -> None:
        row["debit"], row["credit"] = followed["debit"], followed["credit"]
        row["followed"], row["timeout_s"] = followed["id"], 0
        if followed["kind"] == Kind.RESERVE:
            row["kind"] = int(self.rng.choice([Kind.COMMIT, Kind.COMMIT, Kind.RELEASE]))
        else:
            row["kind"] = Kind.REVERSE
        if row["kind"] == Kind.RELEASE:
            row["amount_low"] = 0
        elif row["kind"] == Kind.COMMIT and self.rng.random() < 0.5:
            row["flags"] = Flag.KEEP_REST
            row["amount_low"] = int(self.rng.integers(1, max(2, int(followed["amount_low"]))))
        elif row["kind"] == Kind.COMMIT and self.rng.random() < 0.5:
            row["amount_low"], row["amount_high"] = AMOUNT_ALL & (1 << 64) - 1, AMOUNT_ALL >> 64

    def _drive(self) -> None:
        """Advance a few transactions by one step, batching the steps for each group into one record."""
        orders: dict[int, list[StepCommand]] = {}
        for _ in range(int(self.rng.integers(1, 5))):
            chain = self._some(self.chains) if self.chains and self.rng.random() < 0.6 else self._new_chain()
            if chain is None:
                continue
            if chain not in self.chains:
                self.chains.append(chain)
            known = self._known(chain)
            for order in next_steps(chain, known, self._facts(chain, known)):
                orders.setdefault(order.group, []).append(order)
        if self.late and self.rng.random() < 0.4:
            order = self._some(self.late)
            orders.setdefault(order.group, []).append(order)
        for group, of_group in orders.items():
            self._send(group, of_group)

    def _known(self, chain: PlannedTransaction) -> dict[int, TransactionState]:
        """Return the transaction's known states with some randomly omitted, as a driver with stale knowledge
        sees them.
        """
        states = self.states.get(chain.transaction_id, {})
        return {group: logged for group, logged in states.items() if self.rng.random() < 0.9}

    def _facts(self, chain: PlannedTransaction, known: dict[int, TransactionState]) -> DriverContext:
        holder = int(self.rng.choice(chain.groups))
        if self.rng.random() < 0.3 and holder in known:
            return DriverContext(holder, self.rng.random() < 0.5)
        return DriverContext()

    def recover(self, group: int, logged: TransactionState) -> None:
        """Drive a transaction as a group's recovery worker would, starting only from that group's recorded state."""
        states, short = {group: logged}, False
        for _ in range(20):
            for order in next_steps(
                logged.transaction, states, DriverContext(group, is_overdue=True, must_abort=short)
            ):
                answered = self._send(order.group, [order])[0]
                short |= answered is None  # A bucket is underfunded, and nothing funds it here.
                if answered is not None:
                    states[order.group] = answered

    def _send(self, group: int, orders: list[StepCommand]) -> list[TransactionState | None]:
        self.rng.shuffle(orders)
        told: list[TransactionState | None] = []
        asks = [order for order in orders if order.step is Step.ASK]
        logged = [order for order in orders if order.step is not Step.ASK]
        if asks:
            told = self._learn(group, asks, self.machines[group].read_stored_responses(build_steps(asks)))
        if not logged:
            return told
        self.late += logged
        if self.sends_runs:
            self._send_as_runs(group, logged)
        time_ns = self._tick()
        steps = join_steps([build_steps(logged, [self._time_of(order, time_ns + 5_000_000_000) for order in logged])])
        time_ns = max(time_ns, int(read_remote_times(steps).max(initial=0)))
        record = encode_log_record(
            RecordKind.STEPS,
            steps.rows.tobytes(),
            timestamp_ns=time_ns,
            callers=[Caller(0, len(steps.rows), "router", time_ns)],
            extra=encode_steps(steps._replace(compact=time_ns % 3 > 0)),
        )
        return self._learn(group, logged, self.log(group, record))

    def _send_as_runs(self, group: int, orders: list[StepCommand]) -> None:
        """Log the steps of plain posts as runs and settlements. The ordinary steps that follow are then retries."""
        parts, time_ns = list[Run | Settlement](), self._tick()
        for order in filter(_is_for_plain_post, orders):
            transaction, step_ns = order.transaction, self._time_of(order, time_ns + 5_000_000_000)
            prepared = self.states.get(transaction.transaction_id, {}).get(group)
            if order.step in (Step.RESERVE, Step.DECIDE):
                parts.append(Run(order.step, *transaction.plan.sides[0], [transaction.rows], step_ns))
            elif order.step is Step.COMMIT and prepared and prepared.transaction.digest == transaction.digest:
                parts.append(Settlement(prepared.position, prepared.timestamp_ns, step_ns, 1, transaction.coordinator))
        if parts:
            request = build_request(*parts)
            self.log(group, encode_run_record(request, max([time_ns, *request.list_remote_times()])))

    def _time_of(self, order: StepCommand, deadline_ns: int) -> int:
        return step_time_ns(order, self.states.get(order.transaction.transaction_id, {}), deadline_ns)

    def _learn(
        self, group: int, orders: Sequence[StepCommand], answers: StepResponses
    ) -> list[TransactionState | None]:
        states = read_states(answers, [order.transaction for order in orders], group)
        for order, logged in zip(orders, states, strict=True):
            if logged is not None and (logged.transaction.transaction_id == order.transaction.transaction_id):
                self.states.setdefault(order.transaction.transaction_id, {})[group] = logged
        return states


def _is_for_plain_post(order: StepCommand) -> bool:
    (first, *other_legs), plan = unpack(order.transaction.rows), order.transaction.plan
    is_plain = first.kind == Kind.POST and not first.flags and not other_legs
    return is_plain and plan.sides[0].debit != plan.sides[0].credit == plan.coordinator


def identity_of(group: int) -> FolderIdentity:
    """Return the identity recorded in a group's data folder."""
    return FolderIdentity("0" * 32, group, f"g{group}r0")


@contextmanager
def opened_group(path: Path, group: int, limits: StoreLimits, source: int | None = None) -> Iterator[StateMachine]:
    """Open a group's state machine. On exit it is dropped as if by SIGKILL, unless the test closed it.

    `source` is the source group if this group is created by resharding.
    """
    with open_folder(path, identity_of(group)) as folder:
        machine, _ = open_state_machine(folder, group, limits, source)
        try:
            yield machine
        finally:
            kill(machine)


@contextmanager
def world(path: Path, seed: int, records: int, *, splits: bool = False, sends_runs: bool = False) -> Iterator[World]:
    """Yield several groups after `records` random rounds. If `splits` is set, some accounts are split."""
    with ExitStack() as stack:
        machines = [stack.enter_context(opened_group(path / f"w{group}", group, ROOMY)) for group in range(GROUPS)]
        made = World(machines, seed, splits=splits)
        made.sends_runs |= sends_runs
        made.run(records)
        yield made

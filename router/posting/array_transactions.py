"""Posts many simple chains, reservations and other transfers between any groups as one array, without drivers.

`engine.core.cross_group.step_arrays` has the rules. The array sends each group one item per phase, and hands each
transaction that does not succeed at once back to its call, together with the responses so far.
"""

from collections.abc import Callable, Iterator
from typing import Any, Final, NamedTuple, TypeAlias

import numpy as np

from engine.core.apply.batch_io import RESULT_DTYPE
from engine.core.cross_group.states import Step, StepCommand
from engine.core.cross_group.step_arrays import (
    COORDINATOR,
    FIRST_ROW,
    GROUP,
    LEG_COUNT,
    PENDING,
    PHASE,
    TRANSACTION,
    Integers,
    Phase,
    collect_ended,
    list_rows,
    pack_steps,
    plan_transactions,
    record_responses,
)
from engine.core.cross_group.step_checks import encode_transactions
from engine.core.cross_group.step_record import STEP, STEP_AMOUNT, StepRecord
from engine.core.cross_group.step_replies import read_replies
from engine.core.cross_group.step_responses import STEP_RESPONSE, encode_step_responses, take_responses
from engine.core.formats.records import LAST_WORD, Kind, extract_kinds
from engine.rpc.cross_group.items import StepsItem
from engine.rpc.cross_group.sender import may_be_item_specific
from engine.rpc.cross_group.transaction import TransactionDriver
from engine.rpc.faults import Fault
from engine.rpc.messages.moved_amounts import mask_open_amounts
from router.cross_group.transactions import ResumeDriver
from router.posting.array_rounds import ArrayRounds, can_take_part
from router.posting.batch_results import BatchResults
from router.posting.classify import RowIndexes, split_by_key
from router.posting.network import BatchContext

ARRAY_ROWS_MAX: Final = 2048
"""Larger batches form several arrays, so that the router and the groups can work at the same time."""
_RESERVE, _APPLY_LATER = int(Phase.RESERVE), int(Phase.APPLY_LATER)
_DIGEST_WORDS: Final[np.dtype[Any]] = np.dtype((np.uint64, 2))
_RESPONSE_WORDS: Final[np.dtype[Any]] = np.dtype((np.uint64, STEP_RESPONSE.itemsize // 8))
_AMOUNT_WORDS: Final[np.dtype[Any]] = np.dtype((np.uint64, STEP_AMOUNT.itemsize // 8))

HandBack: TypeAlias = Callable[[Integers, ResumeDriver], None]
"""A function that takes over transactions without an outcome, given their starts and ends in the batch."""


class _SentSteps(NamedTuple):
    group: int
    roles: Integers
    """The role to which each step belongs."""
    item: StepsItem


def divide_into_arrays(bounds: Integers) -> list[Integers]:
    """Divide the starts and ends of transactions, shape (m, 2), into arrays of about `ARRAY_ROWS_MAX` rows at most."""
    if bounds[-1, 1] - bounds[0, 0] <= ARRAY_ROWS_MAX:
        return [bounds]
    row_ends = (bounds[:, 1] - bounds[:, 0]).cumsum()
    array_numbers = (row_ends - 1) * -(-row_ends[-1] // ARRAY_ROWS_MAX) // row_ends[-1]
    return [bounds[indexes] for indexes in split_by_key(np.arange(len(bounds)), array_numbers)]


class TransactionArray:
    """Some simple transactions of one batch. Use it only on the event loop, and call `post` only once."""

    def __init__(self, context: BatchContext, results: BatchResults, bounds: Integers) -> None:
        """`bounds`, shape (m, 2), has the ascending starts and ends of transactions that `mask_simple` accepts."""
        self._origin, self._lanes, self._results, self._bounds = context.origin, context.network.lanes, results, bounds
        self.rows = rows = list_rows(bounds)
        self._transfers, self._sides = context.transfers.take(rows, axis=0), context.sides.take(rows, axis=0)
        self._table, self._roles, self._amounts = plan_transactions(self._transfers, self._sides, bounds)
        self.groups = set(np.bincount(self._roles[:, GROUP]).nonzero()[0].tolist())
        self._sent_steps = list[_SentSteps]()

    async def post(self, hand_back: HandBack) -> None:
        """Give each transaction its outcome, or hand it back."""
        table, roles = self._table, self._roles
        coordinators = table[:, COORDINATOR].astype(np.uint16)
        _, _, digests = encode_transactions(self._transfers, self._sides, table[:, LEG_COUNT], coordinators)
        self._digests, self._is_open = np.frombuffer(digests, _DIGEST_WORDS), mask_open_amounts(self._transfers)
        self._hand_back, self._rounds = hand_back, ArrayRounds[_SentSteps](self._lanes)
        for group in self.groups:
            if not can_take_part(self._lanes, group):
                table[roles[roles[:, GROUP] == group, TRANSACTION], PHASE] = Phase.LEFT
        self._advance([])
        await self._rounds.run(self._advance)

    def _advance(self, ended: list[_SentSteps]) -> None:
        """Store a round's responses, queue the next steps, and report the transactions that have ended."""
        for sent_steps in ended:
            self._receive(*sent_steps)
        for phase, group, roles, record in self._pack_steps():
            item = StepsItem(self._origin, record, is_open=phase != _RESERVE)
            if phase == _APPLY_LATER:
                self._lanes.background.schedule(group, item, item.row_count)
            else:
                self._sent_steps.append(sent_steps := _SentSteps(group, roles, item))
                self._rounds.put(group, item, sent_steps)
        posted_rows, results, left = collect_ended(self._table, self._roles, self.rows)
        if len(posted_rows):
            self._results.store_outcomes(posted_rows, np.frombuffer(results, RESULT_DTYPE))
            self._store_open_amounts(posted_rows)
        if len(left) and not self._rounds.is_abandoned:
            self._hand_back(self._bounds[left], self._prepare_resumption(left))

    def _receive(self, group: int, roles: Integers, item: StepsItem) -> None:
        if isinstance(response := item.ended.result(), Fault):
            transactions = self._roles[roles, TRANSACTION]
            self._table[transactions, PHASE] = Phase.LEFT
            self._table[transactions, PENDING] -= 1
            return
        replies = np.frombuffer(response.entries, _RESPONSE_WORDS)
        entries = np.frombuffer(response.amounts.tobytes(), _AMOUNT_WORDS)
        record_responses(self._transfers, self._table, self._roles, self._amounts, roles, replies, entries)
        self._results.note_log_index(group, item.log_index)

    def _pack_steps(self) -> Iterator[tuple[int, int, Integers, StepRecord]]:
        """Yield the phase, the group, the roles and the steps of each request that is due."""
        requests, roles, step_words, legs, sides, amount_words = pack_steps(
            self._transfers, self._sides, self._digests, self._table, self._roles, self._amounts, self._origin.abort_ns
        )
        steps, amounts = np.frombuffer(step_words, STEP), np.frombuffer(amount_words, STEP_AMOUNT)
        step = row = entry = 0
        for phase, group, end_step, end_row, end_entry in requests.tolist():
            record = StepRecord(legs[row:end_row], steps[step:end_step], sides[row:end_row], amounts[entry:end_entry])
            yield phase, group, roles[step:end_step], record
            step, row, entry = end_step, end_row, end_entry

    def _store_open_amounts(self, posted_rows: RowIndexes) -> None:
        """Store the amounts of the posted commits that took all that was left. Only single transfers can do so."""
        if self._is_open is not None:
            legs = self.rows.searchsorted(posted_rows)
            legs = legs[self._is_open[legs] & (extract_kinds(self._transfers[legs, LAST_WORD]) != Kind.RELEASE)]
            self._results.store_moved(self.rows[legs], self._amounts[self._table[:, FIRST_ROW].searchsorted(legs), :2])

    def _prepare_resumption(self, transactions: Integers) -> ResumeDriver:
        """Return a function that gives the driver of one of these transactions the responses to its steps."""
        steps_by_row = {row: list[tuple[_SentSteps, int]]() for row in self._bounds[transactions, 0].tolist()}
        has_left = np.zeros(len(self._table), np.bool_)
        has_left[transactions] = True
        for sent_steps in self._sent_steps:
            owners = self._roles[sent_steps.roles, TRANSACTION]
            indexes = has_left[owners].nonzero()[0]
            for row, index in zip(self._bounds[owners[indexes], 0].tolist(), indexes.tolist(), strict=True):
                steps_by_row[row].append((sent_steps, index))

        def resume(driver: TransactionDriver, row: int) -> None:
            for (group, _, item), index in steps_by_row[row]:
                _replay_response(driver, group, item, index)

        return resume


def _replay_response(driver: TransactionDriver, group: int, item: StepsItem, index: int) -> None:
    """Give a driver the response to one step of an item, as if the driver had sent that step."""
    command, response = StepCommand(Step(item.record.steps["step"][index]), group, driver.own), item.ended.result()
    driver.has_lost_response |= item.may_be_logged
    if not isinstance(response, Fault):
        encoded = encode_step_responses(take_responses(response, np.array([index])))
        driver.handle_response(command, read_replies(encoded, [driver.own], group)[0], item.log_index)
    elif not may_be_item_specific(response):  # Otherwise another transaction may have caused the fault.
        driver.handle_response(command, response, item.log_index)

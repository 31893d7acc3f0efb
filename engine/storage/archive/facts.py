"""Extracts the facts of a journal: the rows that another group's rows can depend on or contradict.

A step has one fact per leg and participant, so all facts that must be compared with each other have the same id.
"""

from collections.abc import Iterator
from enum import IntEnum
from typing import Final, TypeAlias

import numpy as np
import numpy.typing as npt

from engine.core.cross_group.batched_transactions import compute_stored_digests
from engine.core.cross_group.kernel.open_transactions import TENTATIVE_BIT
from engine.core.cross_group.states import Step
from engine.core.cross_group.step_record import StepRecord
from engine.core.formats.log_record import read_encoded_marks
from engine.core.formats.records import (
    AMOUNT,
    DEBIT,
    FOLLOWED,
    ID,
    LAST_WORD,
    LEDGER,
    TIMESTAMP,
    Kind,
    Words,
    extract_flags,
    extract_kinds,
    extract_outcomes,
)
from engine.core.formats.words import SHIFT_32
from engine.core.outcomes import EFFECTIVE_OUTCOME_MAX, Outcome
from engine.storage.journal.block_span import BlockSpan
from engine.storage.journal.compact_block import Indexes
from engine.storage.journal.span_sections import decode_span_steps, find_blocks
from engine.storage.journal.step_rows import ids_to_words, read_row_steps


class Role(IntEnum):
    """The kind of event that a fact records.

    The role determines whether the fact's `id` names a leg, a reservation or an account. The roles are listed in that
    order, and the roles of accounts begin at `BUCKET`.
    """

    PREPARE = 1
    DECISION = 2
    """The coordinator has posted the leg."""
    COMMIT = 3
    RELEASE = 4
    """The participant has freed its prepare, after a refusal or a withdrawal."""
    REFUSAL = 5
    """A record of a tail has refused the leg."""
    CAPTURE_PREPARED = 6
    """The participant has prepared a commit, release or adjustment of the reservation."""
    CAPTURE_FINISHED = 7
    EXPIRY = 8
    EXPIRY_COPY = 9
    """The participant has applied the coordinator's expiry."""
    BUCKET = 10
    UPDATE = 11
    MARKED_UPDATE = 12
    """An account update that was validated with a reading of all buckets (`engine.core.split.marks`)."""


FACT: Final = np.dtype(
    [
        ("id", "u8", 2),
        ("digest", "u8", 2),
        ("amount", "u8", 2),
        ("returned", "u8"),
        ("attempt", "u8"),
        ("log_index", "i8"),
        ("group", "u2"),
        ("participant", "u2"),
        ("coordinator", "u2"),
        ("epoch", "u2"),
        ("role", "u1"),
        ("kind", "u1"),
        ("flags", "u1"),
        ("is_tail", "?"),
    ],
    align=True,
)
"""The dtype of one fact, which the record `log_index` of `group` states.

`returned` combines both words of the amount that the leg returns from a reservation. `attempt` is the attempt time
of a prepare, the earliest prepare that a decision names (`engine.core.cross_group.withdrawal`), or an account's
version. `epoch` is the number of cutovers that the group had logged. `flags` is set only for buckets and account
updates.
"""
Facts: TypeAlias = npt.NDArray[np.void]
CAPTURE_KINDS: Final = (Kind.COMMIT, Kind.RELEASE, Kind.ADJUST)


def extract_facts(span: BlockSpan, group: int, epoch: int, *, is_tail: bool) -> Iterator[Facts]:
    """Yield the facts of some of a group's blocks. Raises `EngineStopped(DATA_DAMAGED)`.

    Facts that are compared by their order, such as a prepare and its release, are yielded in the order of their rows.
    """
    record = decode_span_steps(span)
    step_facts = () if record is None else _extract_step_facts(record, group, is_tail=is_tail)
    for row_indexes, facts in (*step_facts, *_extract_local_facts(span, group)):
        facts["log_index"] = span.log_indexes[find_blocks(span, row_indexes)]
        facts["group"], facts["epoch"], facts["is_tail"] = group, epoch, is_tail
        yield facts


def _build_facts(rows: Words, indexes: Indexes, id_word: int, roles: npt.ArrayLike) -> Facts:
    facts = np.zeros(len(indexes), FACT)
    facts["id"], facts["amount"] = rows[indexes, id_word : id_word + 2], rows[indexes, AMOUNT : AMOUNT + 2]
    facts["role"], facts["kind"] = roles, extract_kinds(rows[indexes, LAST_WORD])
    return facts


def _assign_step_roles(rows: Words, *, is_tail: bool) -> npt.NDArray[np.uint8]:
    """Return the `Role` of each row that a step has stored, and 0 for a row that states no fact."""
    steps, outcomes = read_row_steps(rows), extract_outcomes(rows[:, LAST_WORD])
    roles = np.zeros(len(rows), np.uint8)
    if is_tail:
        roles[(steps != Step.NONE) & (outcomes > EFFECTIVE_OUTCOME_MAX) & (outcomes != Outcome.WITHDRAWN)] = (
            Role.REFUSAL
        )
    roles[(steps == Step.RESERVE) & (outcomes == Outcome.SECURED)] = Role.PREPARE
    roles[(steps == Step.DECIDE) & (outcomes == Outcome.POSTED)] = Role.DECISION
    roles[(steps == Step.COMMIT) | (steps == Step.HOLD)] = Role.COMMIT
    roles[steps == Step.RELEASE] = Role.RELEASE
    roles[steps == Step.EXPIRE] = Role.EXPIRY_COPY
    return roles


def _extract_step_facts(record: StepRecord, group: int, *, is_tail: bool) -> Iterator[tuple[Indexes, Facts]]:
    """Yield the facts of two-phase commit steps, with the indexes of their rows."""
    rows, steps, amounts = record.rows, record.steps, record.amounts
    roles, step_indexes = _assign_step_roles(rows, is_tail=is_tail), np.arange(len(steps)).repeat(steps["rows"])
    coordinators = steps["decider"][step_indexes]
    # A leg runs in the groups of its two sides, and a resolved leg also in the coordinator of its original.
    groups, resolved = record.sides[:, [0, 1, 0]], amounts[amounts["original_coordinator"] != 0]
    groups[resolved["row"], 2] = resolved["original_coordinator"] - 1
    is_stated = (groups != coordinators[:, None]) & ((groups == group) | (coordinators == group)[:, None])
    is_stated[:, 1] &= groups[:, 1] != groups[:, 0]
    is_stated[:, 2] &= (groups[:, 2] != groups[:, 0]) & (groups[:, 2] != groups[:, 1])
    indexes, columns = np.nonzero(is_stated & (roles != 0)[:, None])

    facts, step_indexes = _build_facts(rows, indexes, ID, roles[indexes]), step_indexes[indexes]
    facts["participant"], facts["coordinator"] = groups[indexes, columns], coordinators[indexes]
    returned = np.zeros(len(rows), np.uint64)
    returned[amounts["row"]] = amounts["given_back_low"] ^ amounts["given_back_high"]
    facts["returned"] = returned[indexes]
    named_ns, row_ns = steps["attempt"][step_indexes], rows[indexes, TIMESTAMP]
    attempts_ns = np.where(facts["role"] == Role.PREPARE, np.maximum(row_ns, named_ns & ~TENTATIVE_BIT), row_ns)
    facts["attempt"] = np.where(facts["role"] == Role.DECISION, named_ns, attempts_ns)
    digests = ids_to_words(steps["digest"])[step_indexes]
    is_run = ~digests.any(1) & (facts["role"] <= Role.DECISION)  # Runs store no digest.
    digests[is_run] = compute_stored_digests(rows[indexes[is_run]], record.sides[indexes[is_run]])
    facts["digest"] = digests
    yield indexes, facts

    is_participant_step = np.isin(facts["role"], (Role.PREPARE, Role.COMMIT, Role.RELEASE))
    captures = facts[is_capture := is_participant_step & np.isin(facts["kind"], CAPTURE_KINDS)]
    captures["id"] = rows[indexes[is_capture], FOLLOWED : FOLLOWED + 2]
    captures["role"] = np.where(captures["role"] == Role.PREPARE, Role.CAPTURE_PREPARED, Role.CAPTURE_FINISHED)
    yield indexes[is_capture], captures


def _extract_local_facts(span: BlockSpan, group: int) -> Iterator[tuple[Indexes, Facts]]:
    """Yield the facts of expiries, buckets and account updates, with the indexes of their rows."""
    rows, kinds = span.rows, extract_kinds(span.rows[:, LAST_WORD])
    if len(indexes := np.flatnonzero((kinds == Kind.EXPIRE) & (read_row_steps(rows) != Step.EXPIRE))):
        facts = _build_facts(rows, indexes, ID, Role.EXPIRY)
        facts["coordinator"] = group
        yield indexes, facts
    is_accepted = extract_outcomes(rows[:, LAST_WORD]) <= EFFECTIVE_OUTCOME_MAX
    if len(indexes := np.flatnonzero(is_accepted & ((kinds == Kind.BUCKET) | (kinds == Kind.UPDATE_ACCOUNT)))):
        is_update, blocks = kinds[indexes] == Kind.UPDATE_ACCOUNT, find_blocks(span, indexes)
        update_blocks = np.unique(blocks[is_update]).tolist()
        marked_blocks = [block for block in update_blocks if read_encoded_marks(span.block(block).preamble)]
        update_roles = np.where(np.isin(blocks, marked_blocks), Role.MARKED_UPDATE, Role.UPDATE)
        facts = _build_facts(rows, indexes, DEBIT, np.where(is_update, update_roles, Role.BUCKET))
        facts["attempt"] = (rows[indexes, LEDGER] >> SHIFT_32) + is_update  # An update names the previous version.
        facts["flags"] = extract_flags(rows[indexes, LAST_WORD])
        yield indexes, facts

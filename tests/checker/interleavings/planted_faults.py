"""Past faults across groups, each of which can be planted again to show that the checker would find it.

Each entry reverts one fix, and has a script of the same name in `planted/` that then fails. To search for the fault
with random scenarios, run `python -m tests.checker interleavings --plant NAME`.
"""

from collections.abc import Mapping
from typing import Any, Final

from engine.core.cross_group.step_record import StepRecord
from engine.core.formats.log_record import (
    ADJUSTMENT_RULES,
    CALL_ORDER_RULES,
    FORMAT_VERSION,
    NEWEST_VERSION,
    WITHDRAWAL_RULES,
    RecordKind,
    encode_log_record,
)
from engine.core.formats.records import LAST_WORD, Kind, Words, extract_kinds
from engine.core.split.marks import AccountMark, build_mark
from engine.service.recall.needs import Need
from engine.service.recall.peers import Reading
from engine.service.recall.rounds import Rounds
from tests.checker.old_rules import has_prepare, log_steps_with


def _encode_without_bucket_rules(
    kind: RecordKind, rows: bytes, *, version: int = FORMAT_VERSION, **fields: Any
) -> bytes:
    is_unmarked = kind is RecordKind.EVENTS and not fields.get("marks")
    version = CALL_ORDER_RULES if version == NEWEST_VERSION and is_unmarked else version
    return encode_log_record(kind, rows, version=version, **fields)


def _log_steps_without_bucket_rules(*, for_reversals: bool) -> Mapping[str, object]:
    """Return an encoder of steps that avoids format version 9, for records with reversals or for those without."""

    def choose_version(record: StepRecord) -> int:
        is_single_prepare = has_prepare(record) and record.steps["legs"].max() == 1
        return FORMAT_VERSION if is_single_prepare and for_reversals == _has_reversal(record.rows) else WITHDRAWAL_RULES

    return log_steps_with(choose_version)


def _has_reversal(rows: Words) -> bool:
    return bool((extract_kinds(rows[:, LAST_WORD]) == Kind.REVERSE).any())


def _hide_other_buckets(rounds: Rounds, mark: AccountMark, need: Need, reading: Reading, _: object) -> AccountMark:
    """Return a mark that lets the home close an account by its own bucket alone."""
    if not need.closed_version:
        return mark
    home = reading.reports[mark.account][rounds._group].bucket
    return build_mark(mark.account, home.group, [home], [home], is_exclusive=True)


async def _claim_nothing(_: object, __: object, rows: object, *___: object, **____: object) -> object:
    return rows


_NO_WITHDRAWALS: Final = log_steps_with(lambda _: ADJUSTMENT_RULES)

PLANTED_FAULTS: Final[Mapping[str, Mapping[str, object]]] = {
    "full-reversal-sees-one-bucket": _log_steps_without_bucket_rules(for_reversals=True),
    "outdated-route-is-refused": _log_steps_without_bucket_rules(for_reversals=False),
    "batch-overtakes-underfunded-transfer": {
        "engine.service.pipeline.leader.encode_log_record": _encode_without_bucket_rules
    },
    "chains-wait-for-each-other": {
        "engine.service.in_doubt.deadlocks.must_step_back": lambda *_: False,
        "engine.core.cross_group.prepare_order.is_ordered": lambda _: False,
        "router.cross_group.coordinator_choice._rank_coordinators": lambda chain: [chain.coordinator],
    },
    "deadlock-aborts-chain": _NO_WITHDRAWALS,
    "changed-remainder-aborts-chain": _NO_WITHDRAWALS,
    "outdated-amount-is-refused": {"engine.core.cross_group.driver.may_refuse_wrongly": lambda *_: False},
    "retry-ignores-recorded-plan": {"engine.core.cross_group.driver._plans_to_drive": lambda own, _: [own]},
    "closing-sees-one-bucket": {"engine.service.recall.rounds.Rounds._guard_closing": _hide_other_buckets},
    "ids-are-not-claimed": {
        "router.cross_group.id_claims.IdClaimer.claim": _claim_nothing,
        "router.posting.pipeline.Pipeline._can_claim_in_rounds": lambda *_: False,
    },
}
"""The replacements that revert each fix, by the dotted name of their target."""

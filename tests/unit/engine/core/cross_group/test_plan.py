"""Tests the coordinator, bounds, digest and encoding of a cross-group transaction plan."""

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from engine.core.bounds import CHAIN_LEGS_MAX, GROUPS_MAX, SLOTS, TRANSACTION_GROUPS_MAX
from engine.core.cross_group.plan import (
    LegGroups,
    OriginalPlacement,
    PlanFault,
    PlannedTransaction,
    TransactionDecodeError,
    TransactionPlan,
    build_transaction,
    chain_starts,
    conflict_outcomes,
    contains_original,
    decode_transaction,
    encode_transaction,
    original_ids,
    plan_in_one_group,
    plan_transaction,
    rows_as_requested,
)
from engine.core.formats.records import AMOUNT_ALL, Flag, Kind, as_words
from engine.core.outcomes import Outcome
from engine.core.placement import compute_account_slot
from tests.support.core.homes import locate_accounts
from tests.support.core.protocol_rows import laid_out, linked, row
from tests.support.paths import TESTS

A, B, C = 0, 1, 2


def chain(found: PlannedTransaction | PlanFault) -> PlannedTransaction:
    assert isinstance(found, PlannedTransaction)
    return found


def test_group_of_the_last_credit_account_is_the_coordinator() -> None:
    one = chain(plan_transaction(linked(row("t"), row("t.1")), [LegGroups(A, B), LegGroups(B, C)]))
    assert (one.coordinator, one.groups, one.participants) == (C, (A, B, C), (A, B))


def test_coordinator_is_included_even_if_it_runs_no_leg() -> None:
    original = {0: OriginalPlacement(LegGroups(A, C), B)}
    one = chain(plan_transaction(row(kind=Kind.REVERSE, followed="x"), [LegGroups(A, C)], original))
    assert (one.coordinator, one.groups) == (B, (A, B, C))


def test_single_group_chain_is_not_cross_group_and_has_no_participants() -> None:
    one = chain(plan_transaction(row(), [LegGroups(B, B)]))
    assert not one.is_cross_group
    assert (one.groups, one.participants) == ((B,), ())


def test_dependent_transfer_inherits_the_groups_and_coordinator_of_the_original() -> None:
    original = {0: OriginalPlacement(LegGroups(A, B), C)}
    one = chain(plan_transaction(row(kind=Kind.COMMIT, followed="h"), [LegGroups(B, A)], original))
    assert one.plan == TransactionPlan((LegGroups(A, B),), C)


def test_dependent_transfer_prepares_first_in_the_group_that_could_refuse_it() -> None:
    follower = row(kind=Kind.COMMIT, followed="h")
    one = chain(plan_transaction(follower, [LegGroups(A, C)], {0: OriginalPlacement(LegGroups(A, C), B)}))
    alone = chain(plan_in_one_group(follower, [LegGroups(A, C)]))
    assert one.first_participants == (C,)
    assert alone.groups == (C,)


def test_chain_without_dependent_transfers_prepares_all_groups_in_parallel() -> None:
    one = chain(plan_transaction(linked(row("t"), row("t.1")), [LegGroups(A, B), LegGroups(B, C)]))
    assert one.first_participants == one.participants


def test_groups_receiving_funds_are_the_credit_side_of_posts_and_debit_side_of_reversals() -> None:
    legs = (row("a"), row("b", kind=Kind.RESERVE), row("c", kind=Kind.REVERSE, followed="x"))
    one = laid_out(*legs, sides=((A, B), (A, C), (3, 4)), decider=5)
    assert one.credited_groups == {B, 3}
    assert one.reservation_legs == (1,)


def test_basic_planner_rejects_linked_captures_of_reservations_with_different_coordinators() -> None:
    rows = linked(row("a", kind=Kind.COMMIT, followed="h"), row("b", kind=Kind.COMMIT, followed="i"))
    originals = {0: OriginalPlacement(LegGroups(A, B), B), 1: OriginalPlacement(LegGroups(A, C), C)}
    assert plan_transaction(rows, [LegGroups(A, B), LegGroups(A, C)], originals) is PlanFault.CHAIN_OF_SEVERAL_DECIDERS


def test_cross_group_planner_rejects_a_chain_with_too_many_legs() -> None:
    rows = linked(*[row(f"t{leg}") for leg in range(3)]) * (CHAIN_LEGS_MAX // 3 + 1)
    sides = [LegGroups(A, B)] * (len(rows) // 128)
    assert plan_transaction(rows, sides) is PlanFault.CHAIN_TOO_LONG


def test_group_limit_per_transaction_includes_the_coordinator() -> None:
    def over(groups: int) -> PlannedTransaction | PlanFault:
        sides = [LegGroups(group, group) for group in range(groups)]
        return plan_transaction(linked(*[row(f"t{group}") for group in range(groups)]), sides)

    assert len(chain(over(TRANSACTION_GROUPS_MAX)).groups) == TRANSACTION_GROUPS_MAX
    assert over(TRANSACTION_GROUPS_MAX + 1) is PlanFault.CHAIN_OVER_TOO_MANY_GROUPS


def test_cross_group_planner_rejects_an_account_on_an_unknown_group() -> None:
    assert plan_transaction(row(), [LegGroups(A, GROUPS_MAX)]) is PlanFault.GROUP_UNKNOWN


def test_basic_planner_rejects_a_capture_of_the_full_remainder_inside_a_cross_group_chain() -> None:
    leg = row("b", kind=Kind.COMMIT, amount=AMOUNT_ALL, followed="h")
    assert plan_transaction(linked(row("a"), leg), [LegGroups(A, B), LegGroups(A, B)]) is PlanFault.BALANCING_IN_CHAIN
    assert isinstance(plan_transaction(linked(row("a"), leg), [LegGroups(B, B), LegGroups(B, B)]), PlannedTransaction)
    assert isinstance(plan_transaction(leg, [LegGroups(A, B)]), PlannedTransaction)


def test_transaction_digest_depends_only_on_the_transfer_fields_and_group_routing() -> None:
    one = build_transaction(row(), TransactionPlan((LegGroups(A, B),), B))
    assert build_transaction(row(), TransactionPlan((LegGroups(A, B),), B), first=A).digest == one.digest
    others = [
        build_transaction(row(amount=31), one.plan),
        build_transaction(row(), TransactionPlan((LegGroups(C, B),), B)),
        build_transaction(row(), TransactionPlan((LegGroups(A, B),), A)),
    ]
    assert len({each.digest for each in (one, *others)}) == 4
    # Pinned: digests are in logs.
    assert one.digest.hex() == "0069a46777a62d237737c61808c445d9"


@given(
    st.lists(st.tuples(st.integers(0, GROUPS_MAX - 1), st.integers(0, GROUPS_MAX - 1)), min_size=1, max_size=9),
    st.integers(0, GROUPS_MAX - 1),
    st.data(),
)
def test_transaction_round_trips_through_its_encoding(
    sides: list[tuple[int, int]], decider: int, data: st.DataObject
) -> None:
    rows = data.draw(st.binary(min_size=128 * len(sides), max_size=128 * len(sides)))
    one = build_transaction(rows, TransactionPlan(tuple(LegGroups(*side) for side in sides), decider))
    other = decode_transaction(encode_transaction(one))
    assert (other.rows, other.plan, other.digest, other.groups) == (one.rows, one.plan, one.digest, one.groups)
    assert (len(encode_transaction(one)) - len(rows)) % 8 == 0


def test_decoding_a_corrupt_transaction_raises() -> None:
    good = encode_transaction(laid_out(row("a"), row("b"), sides=((A, B), (B, C))))
    header = (good[:4] + b"\0\0" + good[6:], "0 legs")
    group = (good[:8] + b"\xff\xff" + good[10:], "group 65535")
    for data, why in (
        (b"", "shorter"),
        (b"\x03" + good[1:], "format 3"),
        (good[:-1], "2 legs"),
        (good + b"\0", "2 legs"),
        header,
        group,
    ):
        with pytest.raises(TransactionDecodeError, match=why):
            decode_transaction(data)


def test_accounts_are_located_by_the_slot_map() -> None:
    seed, group_of_slot = 7, np.zeros(SLOTS, np.uint16)
    group_of_slot[compute_account_slot(b"bob".ljust(16, b"\0"), seed)] = 5
    packed = row() + row(debit="bob", credit="alice")
    assert locate_accounts(as_words(packed), group_of_slot, seed).tolist() == [[0, 5], [5, 0]]
    assert locate_accounts(as_words(bytearray(packed)), group_of_slot, seed).tolist() == [[0, 5], [5, 0]]


def test_chain_starts_are_found_from_the_linked_flags() -> None:
    packed = row("a") + linked(row("b"), row("b.1"), row("b.2")) + row("c")
    assert chain_starts(as_words(packed)).tolist() == [0, 1, 4]
    assert chain_starts(np.empty((0, 16), np.uint64)).tolist() == []


def test_stored_journal_rows_convert_back_to_the_transfers_as_originally_requested() -> None:
    asked = linked(row("a", code=3, timeout_s=9, kind=Kind.RESERVE), row("b", effective_at=5))
    stored = as_words(asked).copy()
    stored[:, 13] = 1_700_000_000_000_000_000
    stored[:, 15] |= np.uint64((2 << 48) | (Outcome.CHAIN_FAILED << 32))
    assert rows_as_requested(stored) == asked


OTHER_FIELDS = {
    Outcome.ID_REUSED_WITH_DIFFERENT_KIND: row(kind=Kind.RESERVE),
    Outcome.ID_REUSED_WITH_DIFFERENT_LEDGER: row(ledger=2),
    Outcome.ID_REUSED_WITH_DIFFERENT_DEBIT_ACCOUNT: row(debit="carol"),
    Outcome.ID_REUSED_WITH_DIFFERENT_CREDIT_ACCOUNT: row(credit="carol"),
    Outcome.ID_REUSED_WITH_DIFFERENT_AMOUNT: row(amount=1 << 100),
    Outcome.ID_REUSED_WITH_DIFFERENT_FOLLOWED_ID: row(followed="h"),
    Outcome.ID_REUSED_WITH_DIFFERENT_FLAGS: row(flags=Flag.FORCE),
    Outcome.ID_REUSED_WITH_DIFFERENT_TIMEOUT: row(timeout_s=1),
    Outcome.ID_REUSED_WITH_DIFFERENT_CODE: row(code=1),
    Outcome.ID_REUSED_WITH_DIFFERENT_REFERENCE: row(reference="r"),
    Outcome.ID_REUSED_WITH_DIFFERENT_EFFECTIVE_AT: row(effective_at=1),
}


@pytest.mark.parametrize("outcome", OTHER_FIELDS, ids=lambda outcome: outcome.name)
def test_id_conflict_outcome_names_the_differing_field(outcome: Outcome) -> None:
    own, other = laid_out(row(), sides=((A, B),)), laid_out(OTHER_FIELDS[outcome], sides=((A, B),))
    assert conflict_outcomes(own, other) == (outcome,)


def test_id_conflict_check_compares_very_large_values_exactly() -> None:
    top = {"amount": (1 << 127) - 1, "effective_at": (1 << 64) - 2}
    own = laid_out(row(**top), sides=((A, B),))
    for changed, outcome in (
        ({"code": 1}, Outcome.ID_REUSED_WITH_DIFFERENT_CODE),
        ({"effective_at": (1 << 64) - 3}, Outcome.ID_REUSED_WITH_DIFFERENT_EFFECTIVE_AT),
        ({"amount": (1 << 127) - 2}, Outcome.ID_REUSED_WITH_DIFFERENT_AMOUNT),
    ):
        assert conflict_outcomes(own, laid_out(row(**top | changed), sides=((A, B),))) == (outcome,)


def test_cross_group_conflict_precedence_matches_the_single_group_order() -> None:
    golden = (TESTS / "golden" / "core_conflicts.txt").read_text().split()
    across = [*(outcome.name for outcome in OTHER_FIELDS), "ID_REUSED_WITH_DIFFERENT_CHAIN"]
    assert across == [name for name in golden if name != "ID_REUSED_WITH_DIFFERENT_EXPECTED_VERSION"]


def test_id_conflict_names_the_first_of_several_differing_fields() -> None:
    own = laid_out(row(), sides=((A, B),))
    other = laid_out(row(amount=1, code=4, credit="carol"), sides=((A, B),))
    assert conflict_outcomes(own, other) == (Outcome.ID_REUSED_WITH_DIFFERENT_CREDIT_ACCOUNT,)


def test_identical_leg_in_another_chain_is_a_different_chain_conflict() -> None:
    whole = laid_out(row("a"), row("b"), sides=((A, B), (A, B)))
    alone = laid_out(row("a"), sides=((A, B),))
    assert conflict_outcomes(alone, whole) == (Outcome.ID_REUSED_WITH_DIFFERENT_CHAIN,)
    assert conflict_outcomes(whole, alone) == (Outcome.ID_REUSED_WITH_DIFFERENT_CHAIN, Outcome.CHAIN_FAILED)


def test_chain_containing_the_original_transfer_is_distinguished_from_one_reusing_an_id() -> None:
    original = laid_out(row("r1", kind=Kind.RESERVE), row("r2"), sides=((0, 1), (0, 1)))
    follower = laid_out(row("f1"), row("f2", followed="r1", kind=Kind.COMMIT), sides=((0, 0), (0, 0)))
    taken = laid_out(row("f2"), row("r1"), sides=((0, 1), (0, 1)))
    assert contains_original(original, follower)
    assert not contains_original(taken, follower) and not contains_original(follower, original)
    assert original_ids(follower.rows) == {1: b"r1".ljust(16, b"\0")}

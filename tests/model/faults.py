"""Injected bugs (negative controls), each of which turns off one rule in a scenario that needs the rule."""

from typing import NamedTuple

from tests.model import resolved_scenarios, run_scenarios, scenarios, splits, variable_scenarios, withdrawal_scenarios
from tests.model.rules import RULES
from tests.model.scenarios import A, B
from tests.model.setup import Scenario


class Fault(NamedTuple):
    """An injected bug and the invariant that must detect it. `rule` is empty if the bug is an illegal layout."""

    title: str
    rule: str
    scenario: Scenario
    invariant: str


def layout_fault(title: str, scenario: Scenario, invariant: str) -> Fault:
    """Build a bug in which a transaction has a layout that no router may produce."""
    return Fault(f"{title}: {scenario.title}", "", scenario._replace(rules=RULES._replace(ids_burned=False)), invariant)


def fault(rule: str, scenario: Scenario, invariant: str, *, burns: bool = True) -> Fault:
    """Build a bug that turns off one rule. Clear `burns` if recording refused ids would hide the bug."""
    rules = RULES._replace(**{"ids_burned": burns, rule: False})
    return Fault(f"{rule} off: {scenario.title}", rule, scenario._replace(rules=rules), invariant)


def planted() -> tuple[Fault, ...]:
    """Return all injected bugs, which together turn off every rule."""
    return (
        fault("refusal_told_by_decider", scenarios.three_legs(7), "I3"),
        fault("posted_told_after_credits", scenarios.spend_what_was_announced(), "I6/I10"),
        fault("holds_marked", scenarios.hold_rest_is_spendable(), "I6/I10"),
        fault("decided_after_all", scenarios.three_legs(7), "I9"),
        fault("secured_amount_decided", scenarios.balancing(), "I5"),
        fault("plans_compared", scenarios.same_decider_other_body(), "I9"),
        fault("standoffs_refused", scenarios.crossing_deciders(), "I3"),
        fault("standoffs_refused", scenarios.crossing_deciders(A, B), "I3"),
        fault("followers_start_at_home", scenarios.hold_of_a_middle_leg(), "I3"),
        fault("refusals_carried", scenarios.three_legs(7), "I3"),
        fault("conflicts_carried", scenarios.other_decider_other_body(), "I3"),
        fault("aborts_by_holders_only", scenarios.served_by_one_group(scenarios.A), "I3", burns=False),
        fault("ids_burned", scenarios.refused_beside_a_local_one(), "I3"),
        fault("deadline_aborts", scenarios.two_plans(), "I8"),
        fault("workers_ask", scenarios.three_legs(7), "I9"),
        fault("expiry_by_decider", scenarios.hold_ends(), "I9"),
        fault("reservations_end_by_decider", scenarios.three_legs(), "I9"),
        fault("decision_logged", scenarios.two_groups(), "I2"),
        fault("tombstone_logged", scenarios.three_legs(), "I3"),
        fault("first_state_final", scenarios.two_groups(), "I9"),
        fault("committed_once", scenarios.two_groups(), "I5"),
        fault("late_reserve_ignored", scenarios.wide_body_meets_plain_one(), "I3"),
        fault("plan_checked", scenarios.wide_body_meets_plain_one(), "I3", burns=False),
        fault("legs_in_order", scenarios.passing_through(), "I6"),
        fault("reservations_counted", scenarios.two_groups(), "I5"),
        fault("reversals_summed", scenarios.reversals(), "I2"),
        fault("ids_of_legs_registered", scenarios.leg_tried_alone(), "I4"),
        fault("rest_by_decider", scenarios.hold_in_parts(), "I7"),
        fault("originals_plan_asked", scenarios.hold_of_a_middle_leg(), "I7"),
        fault("home_splits_first", splits.home_first(), "I6/I10"),
        fault("bucket_must_exist", splits.home_first(), "I6/I10"),
        fault("old_maps_finish", splits.pair((A,)), "I8"),
        fault("short_bucket_waits", splits.pulls(), "I6/I10"),
        layout_fault("routes change with a merge", splits.merged_route(), "I2"),
        layout_fault("the decider moves with a split", splits.fees(decider=A), "I3"),
        fault("originals_plan_asked", splits.reversed_after_split(alone=A), "I6/I10"),
        fault("frozen_checked", scenarios.frozen_before_commit(), "I6/I10"),
        fault("originals_locked", resolved_scenarios.two_reservations(), "I7"),
        fault("originals_locked", resolved_scenarios.two_reversals(), "I2"),
        fault("locks_delay_expiry", resolved_scenarios.two_reservations(), "I7"),
        fault("resolved_amounts_checked", resolved_scenarios.all_that_is_left(), "I7"),
        fault("fences_checked", withdrawal_scenarios.competing_chains(), "I9"),
        fault("fences_checked", withdrawal_scenarios.withdrawn_sweep(), "I"),
        fault("earliest_prepare_named", withdrawal_scenarios.two_participants(), "I9"),
        fault("fences_named", withdrawal_scenarios.lagging_participant(), "I3"),
        fault("attempt_time_checked", withdrawal_scenarios.lagging_participant(), "I9"),
        fault("withdrawn_time_checked", withdrawal_scenarios.competing_chains(), "I9"),
        fault("withdrawn_ids_bound", withdrawal_scenarios.refused_chain(), "I6/I10"),
        fault("withdrawn_ids_bound", withdrawal_scenarios.reused_id(), "I"),
        fault("withdrawn_ids_bound", withdrawal_scenarios.other_coordinator(), "I"),
        fault("released_chains_aborted", withdrawal_scenarios.old_participant(), "I3"),
        fault("bounds_checked", variable_scenarios.two_sources(), "I5"),
        fault("bound_reasons_checked", variable_scenarios.two_sources(), "I2"),
        fault("skipped_not_decided", run_scenarios.scarce_funds(), "I9"),
        fault("skipped_not_settled", run_scenarios.refused_credit(), "I9"),
        fault("skipped_take_no_position", run_scenarios.neighboring_calls(), "I9"),
        fault("runs_validate", run_scenarios.scarce_funds(), "I5"),
        fault("reserve_runs_skip_ids", run_scenarios.refused_credit(), "I7"),
        fault("decide_runs_skip_ids", run_scenarios.scarce_funds(), "I7"),
        fault("runs_skip_repeated_ids", run_scenarios.repeated_id(), "I7"),
        fault("settled_once", run_scenarios.scarce_funds(), "I7"),
        fault("settled_time_checked", run_scenarios.restored_cluster(), "I9"),
    )

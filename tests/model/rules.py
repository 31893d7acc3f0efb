"""The protocol's rules as switches. The engine follows all of them, and turning one off injects a bug."""

from typing import NamedTuple


class Rules(NamedTuple):
    """The rules that drivers and groups follow. Each comment describes the bug that turning the rule off injects."""

    # Rules for drivers, that is, routers and recovery workers.
    refusal_told_by_decider: bool = True  # off: a participant's refusal is returned immediately
    posted_told_after_credits: bool = True  # off: POSTED is returned as soon as it is decided
    holds_marked: bool = True  # off: a reservation is acknowledged before every group has recorded it
    decided_after_all: bool = True  # off: DECIDE is sent after the first participant has prepared
    secured_amount_decided: bool = True  # off: the coordinator posts the requested, not the prepared amount
    plans_compared: bool = True  # off: a driver assumes that every reported state is for its own plan
    refusals_carried: bool = True  # off: a participant's refusal is not reported to the coordinator
    conflicts_carried: bool = True  # off: an id conflict is not reported to the coordinator
    aborts_by_holders_only: bool = True  # off: routers also abort transactions after a deadline
    ids_burned: bool = True  # off: a refusal is returned before all groups have recorded its ids as refused
    deadline_aborts: bool = True  # off: transactions are never aborted after a deadline
    standoffs_refused: bool = True  # off: plans that wait for each other's coordinators are polled forever
    followers_start_at_home: bool = True  # off: a dependent transfer may be prepared in any group first
    workers_ask: bool = True  # off: a recovery worker commits without asking the coordinator
    expiry_by_decider: bool = True  # off: a participant expires a reservation by its own deadline
    reservations_end_by_decider: bool = True  # off: a participant releases prepared funds by its own deadline
    earliest_prepare_named: bool = True  # off: DECIDE names its latest prepare, so a withdrawn one passes the fence
    fences_named: bool = True  # off: a RESERVE names no fence, so a lagging group's prepare never passes one
    released_chains_aborted: bool = True  # off: a chain waits for a group of an earlier release to prepare again

    # Rules for a group's log.
    fences_checked: bool = True  # off: the coordinator accepts a DECIDE that relies on a withdrawn prepare
    withdrawn_time_checked: bool = True  # off: a late withdrawal also frees the next prepare
    attempt_time_checked: bool = True  # off: a late withdrawal is compared with the row's time, not the attempt's
    withdrawn_ids_bound: bool = True  # off: any transaction can take the ids of a withdrawn prepare
    decision_logged: bool = True  # off: the coordinator responds POSTED without logging the decision
    tombstone_logged: bool = True  # off: an abort is acknowledged but not logged
    first_state_final: bool = True  # off: a repeated DECIDE posts again
    committed_once: bool = True  # off: a repeated COMMIT posts again
    late_reserve_ignored: bool = True  # off: a RESERVE after the RELEASE reserves again
    plan_checked: bool = True  # off: COMMIT and RELEASE are applied regardless of their plan
    legs_in_order: bool = True  # off: each leg is prepared separately instead of the net of all legs
    reservations_counted: bool = True  # off: limits count only posted amounts
    reversals_summed: bool = True  # off: each REVERSE is checked against the original amount in isolation
    ids_of_legs_registered: bool = True  # off: only the id of a chain's first leg is registered
    rest_by_decider: bool = True  # off: a participant computes the released amount of a final COMMIT itself
    originals_plan_asked: bool = True  # off: a dependent transfer is validated under a plan unlike its original's
    home_splits_first: bool = True  # off: a bucket may open before the account's home has logged the split
    bucket_must_exist: bool = True  # off: a group runs legs on a bucket that it has not opened
    old_maps_finish: bool = True  # off: later steps of a logged transaction are refused for an outdated map
    short_bucket_waits: bool = True  # off: an underfunded bucket refuses on behalf of the whole account
    originals_locked: bool = True  # off: a prepared resolved leg does not delay other transfers of its original
    locks_delay_expiry: bool = True  # off: a locked reservation can expire
    resolved_amounts_checked: bool = True  # off: an original's coordinator trusts the amounts in a resolved plan
    bounds_checked: bool = True  # off: the coordinator ignores the participants' bounds for variable legs
    bound_reasons_checked: bool = True  # off: a bound that must refuse a larger amount only caps it
    frozen_checked: bool = True  # off: a COMMIT ignores whether its accounts are frozen

    # Rules for a router that sends runs.
    skipped_not_decided: bool = True  # off: a DECIDE run includes transfers that the participant skipped
    skipped_not_settled: bool = True  # off: a settlement includes transfers that the coordinator skipped
    skipped_take_no_position: bool = True  # off: skipped transfers are counted when positions are computed

    # Rules for a group that applies runs and settlements.
    runs_validate: bool = True  # off: a run accepts a transfer that the ordinary step would refuse
    reserve_runs_skip_ids: bool = True  # off: a RESERVE run accepts an id that the group has recorded
    decide_runs_skip_ids: bool = True  # off: a DECIDE run accepts an id that the group has recorded
    runs_skip_repeated_ids: bool = True  # off: only the ids of earlier log records count as known
    settled_once: bool = True  # off: a settlement commits a transaction that has already ended
    settled_time_checked: bool = True  # off: a settlement names its transfers by position alone


RULES = Rules()

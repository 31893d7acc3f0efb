"""Faults in the arrays of simple transactions (`engine.core.cross_group.step_arrays`)."""

import numpy as np

from engine.core.cross_group import step_arrays
from engine.core.cross_group.states import State
from engine.core.cross_group.step_arrays import COORDINATOR, LEG_COUNT, PENDING, PHASE, TRANSACTION, Phase
from engine.core.cross_group.step_responses import STEP_RESPONSE

ARRAYS = "router.posting.array_transactions"


def _take_refusals_for_prepares(rows, table, roles, amounts, step_roles, replies, entries):
    responses = np.frombuffer(replies := replies.copy(), STEP_RESPONSE)
    is_chain = table[roles[step_roles, TRANSACTION], LEG_COUNT] > 1
    responses["state"][is_chain & (responses["state"] == State.REFUSED)] = State.RESERVED
    step_arrays.record_responses(rows, table, roles, amounts, step_roles, replies, entries)


def _ignore_later_participants(rows, sides, bounds):
    table, roles, amounts = step_arrays.plan_transactions(rows, sides, bounds)
    first_roles = table[:, step_arrays._FIRST_ROLE]
    roles[first_roles + 1, step_arrays.GROUP] = table[:, COORDINATOR]
    table[:, step_arrays._COORDINATOR_ROLE] = first_roles + 1
    return table, roles, amounts


def _take_any_response_for_a_decision(rows, table, roles, amounts, step_roles, replies, entries):
    transactions = roles[step_roles, TRANSACTION]
    deciding = transactions[table[transactions, PHASE] == Phase.DECIDE]
    step_arrays.record_responses(rows, table, roles, amounts, step_roles, replies, entries)
    table[deciding, PHASE], table[deciding, PENDING] = table[deciding, step_arrays._FINAL_PHASE], 0


def _forget_reported_amounts(rows, table, roles, amounts, *response):
    step_arrays.record_responses(rows, table, roles, amounts.copy(), *response)


PLANTED_FAULTS = {
    "array-decides-after-a-refusal": {f"{ARRAYS}.record_responses": _take_refusals_for_prepares},
    "array-prepares-one-participant": {f"{ARRAYS}.plan_transactions": _ignore_later_participants},
    "array-commits-a-refused-decision": {f"{ARRAYS}.record_responses": _take_any_response_for_a_decision},
    "array-forgets-reported-amounts": {f"{ARRAYS}.record_responses": _forget_reported_amounts},
}
"""The replacements that plant each fault, by the dotted name of their target."""

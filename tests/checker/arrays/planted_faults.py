"""Faults in the rounds of a router (`engine.core.cross_group.rounds`)."""

import numpy as np

from engine.core.cross_group.rounds import planning, responses
from engine.core.cross_group.rounds.table import GROUP, LEG_COUNT, PARTICIPANT_COUNT, PHASE, Phase
from engine.core.cross_group.states import State
from engine.core.cross_group.step_responses import STEP_RESPONSE

ROUNDS = "router.posting.rounds"


def _rewrite_refusals(phase, state):
    def record_steps(rows, entries, roles, amounts, results, sends, replies, amount_entries):
        fields, owners = np.frombuffer(replies := replies.copy(), STEP_RESPONSE), entries[sends[:, 0]]
        is_chain = (owners[:, LEG_COUNT] > 1) & (owners[:, PHASE] == phase)
        fields["state"][is_chain & (fields["state"] == State.REFUSED)] = state
        responses.record_steps(rows, entries, roles, amounts, results, sends, replies, amount_entries)

    return {f"{ROUNDS}.record_steps": record_steps}


def _ignore_later_participants(rows, sides, entries, roles, start, *arguments):
    planned = planning.plan_transactions(rows, sides, entries, roles, start, *arguments)
    if (count := entries[start, PARTICIPANT_COUNT]) > 1:
        roles[2 * start + 1, GROUP], entries[start, PARTICIPANT_COUNT] = roles[2 * start + count, GROUP], 1
    return planned


def _forget_reported_amounts(rows, entries, roles, amounts, *response):
    responses.record_steps(rows, entries, roles, amounts.copy(), *response)


PLANTED_FAULTS = {
    "array-decides-after-a-refusal": _rewrite_refusals(Phase.START, State.RESERVED),
    "array-prepares-one-participant": {f"{ROUNDS}.plan_transactions": _ignore_later_participants},
    "array-commits-a-refused-decision": _rewrite_refusals(Phase.DECIDE, State.POSTED),
    "array-forgets-reported-amounts": {f"{ROUNDS}.record_steps": _forget_reported_amounts},
}
"""The replacements that plant each fault, by the dotted name of their target."""

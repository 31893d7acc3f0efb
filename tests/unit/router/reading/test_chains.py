"""Tests the refusal that GetChain derives if the attempts of a chain block each other."""

from types import SimpleNamespace

import pytest

from engine.core.outcomes import Outcome
from engine.rpc.faults import CallFailed, unreachable_fault
from postingengine.v1.posting_service_pb2 import GetChainRequest, GetChainResponse
from postingengine.v1.transfer_pb2 import StoredTransfer
from router.reading.chains import _derive_refusal, _find_cycle

PREPARED, RELEASED = (Outcome.SECURED,) * 2, (Outcome.CHAIN_FAILED,) * 2
ABORTED = Outcome.CHAIN_ABORTED, Outcome.CHAIN_FAILED
UNDERFUNDED = Outcome.CHAIN_FAILED, Outcome.INSUFFICIENT_FUNDS
UNKNOWN_PAYER = Outcome.DEBIT_ACCOUNT_UNKNOWN, Outcome.CHAIN_FAILED


def build_attempt(group, coordinator, outcomes, code=0):
    fields = {"debit_account": b"a" * 16, "credit_account": b"b" * 16, "code": code}
    return [
        StoredTransfer(transfer={"id": bytes([leg]) * 16, **fields}, group=group, coordinator=coordinator, outcome=item)
        for leg, item in enumerate(outcomes)
    ]


async def read_outcomes(first, *others):
    async def call(_rpc, group, *_):
        for legs in others:
            if legs[0].group == group:
                return GetChainResponse(legs=legs)
        raise CallFailed(unreachable_fault(group, "the group does not respond"))

    cycle = await _find_cycle(SimpleNamespace(bind_caller=lambda _: call), GetChainRequest(), None, first)
    return tuple(leg.outcome for leg in _derive_refusal(cycle)) if cycle else None


@pytest.mark.parametrize(
    ("lower", "higher", "expected"),
    [
        (PREPARED, RELEASED, ABORTED),
        (RELEASED, UNDERFUNDED, UNDERFUNDED),
        (UNDERFUNDED, UNKNOWN_PAYER, UNDERFUNDED),
    ],
)
async def test_every_group_leads_to_the_same_refusal(lower, higher, expected):
    attempts = build_attempt(1, 2, lower), build_attempt(2, 1, higher), build_attempt(0, 2, UNKNOWN_PAYER)
    for first in attempts:
        assert await read_outcomes(first, *attempts) == expected


@pytest.mark.parametrize(
    "others",
    [[], [build_attempt(2, 2, UNDERFUNDED)], [build_attempt(2, 1, PREPARED, code=7)]],
    ids=["no response", "decided since the lookup", "another transfer"],
)
async def test_no_refusal_is_derived_unless_the_coordinator_stores_another_attempt(others):
    assert await read_outcomes(build_attempt(1, 2, PREPARED), *others) is None

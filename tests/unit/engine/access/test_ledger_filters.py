"""Tests the responses that mix ledgers, such as those for reused ids."""

import pytest

from engine.access.authorization import ROLE_REQUIREMENTS, AccessControl
from engine.core.roles import Grant, Policy, Role, Roles
from engine.rpc.faults import CallFailed
from postingengine.v1.admin_service_pb2 import AuditResponse, ListOpenResponse
from postingengine.v1.posting_service_pb2 import GetChainResponse, GetTransfersResponse
from postingengine.v1.totals_pb2 import GetTotalsResponse

EUR, USD = {"ledger": 1}, {"ledger": 2}
VISIBLE, HIDDEN = {"transfer": EUR}, {"transfer": USD}
MIXED_AND_FILTERED = [
    (
        GetTransfersResponse(transfers=[{"stored": HIDDEN, "duplicates": [VISIBLE, HIDDEN]}]),
        GetTransfersResponse(transfers=[{"stored": VISIBLE}]),
    ),
    (
        AuditResponse(groups=[{"reused_ids": [{"own": VISIBLE, "other": other} for other in (HIDDEN, VISIBLE)]}]),
        AuditResponse(groups=[{"reused_ids": [{"own": VISIBLE, "other": VISIBLE}]}]),
    ),
    (
        ListOpenResponse(reservations=[USD, EUR], chains=[{"legs": [EUR, USD]}, {"legs": [EUR]}]),
        ListOpenResponse(reservations=[EUR], chains=[{"legs": [EUR]}]),
    ),
    (
        GetTotalsResponse(ledgers=[{"ledger": EUR}, {"ledger": USD}], accounts=[EUR, USD]),
        GetTotalsResponse(ledgers=[{"ledger": EUR}], accounts=[EUR]),
    ),
    (
        GetTotalsResponse(codes=[{"total": {"ledger": EUR}}], levels=[{"total": {"ledger": USD}}]),
        GetTotalsResponse(codes=[{"total": {"ledger": EUR}}]),
    ),
]


def make_scope(response, policy):
    """Return the checks of the response's RPC for a caller who may read and audit only EUR."""
    roles = Roles(1, policy, (Grant("shop", Role.READ, 1), Grant("shop", Role.AUDIT, 1)))
    rpc = type(response).__name__.removesuffix("Response")
    (path,) = (path for path in ROLE_REQUIREMENTS if path.endswith(f"/{rpc}"))
    return AccessControl("cluster", lambda: roles).get_scope("shop", ROLE_REQUIREMENTS[path])


@pytest.mark.parametrize(("mixed", "filtered"), MIXED_AND_FILTERED)
def test_response_filter_removes_data_of_ledgers_that_the_caller_may_not_read(mixed, filtered):
    assert mixed.FromString(make_scope(mixed, Policy.ENFORCED).check_response(mixed.SerializeToString())) == filtered


@pytest.mark.parametrize("mixed", [mixed for mixed, _ in MIXED_AND_FILTERED])
def test_authorization_in_dry_run_mode_leaves_requests_and_responses_unfiltered(mixed):
    scope, response = make_scope(mixed, Policy.TRIAL), mixed.SerializeToString()
    assert (scope.check_request(b""), scope.check_response(response)) == (b"", response)


def test_chain_lookup_is_denied_if_any_leg_is_in_a_ledger_the_caller_may_not_read():
    chain = GetChainResponse(legs=[VISIBLE, HIDDEN])
    with pytest.raises(CallFailed, match="lacks the role read in the ledger of the requested data"):
        make_scope(chain, Policy.ENFORCED).check_response(chain.SerializeToString())

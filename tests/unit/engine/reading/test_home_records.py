"""Tests which of one group's responses a caller must not take for the whole cluster's."""

import pytest

from engine.core.outcomes import Outcome
from engine.reading.home_records import needs_other_groups
from postingengine.v1.account_pb2 import ACCOUNT_FLAG_BUCKET
from postingengine.v1.posting_service_pb2 import GetAccountsRequest, GetAccountsResponse, GetTransfersResponse


@pytest.mark.parametrize("with_buckets", [False, True])
def test_account_read_needs_other_groups_only_if_it_found_a_bucket(with_buckets):
    request = GetAccountsRequest(ids=[b"a" * 16, b"b" * 16], with_buckets=with_buckets).SerializeToString()
    response = GetAccountsResponse()
    response.accounts.add().state.account.ledger = 1
    assert not needs_other_groups("GetAccounts", request, response.SerializeToString())
    response.accounts.add().state.account.flags.append(ACCOUNT_FLAG_BUCKET)
    assert needs_other_groups("GetAccounts", request, response.SerializeToString())


@pytest.mark.parametrize(
    ("outcome", "needs_others"),
    [
        (Outcome.POSTED, False),
        (Outcome.INSUFFICIENT_FUNDS, False),
        (Outcome.ID_REUSED_WITH_DIFFERENT_DEBIT_ACCOUNT, True),
        (Outcome.CHAIN_FAILED, True),
    ],
)
def test_lookup_needs_other_groups_if_one_of_them_may_have_posted_the_id(outcome, needs_others):
    response = GetTransfersResponse()
    stored = response.transfers.add().stored
    stored.outcome, stored.group, stored.coordinator = outcome, 1, 1
    assert needs_other_groups("GetTransfers", b"", response.SerializeToString()) == needs_others

"""An overdraft limit implies the debit limit on a new account, and needs a balance limit in an update."""

from engine.core.outcomes import Outcome
from engine.service.api import account_commands, posting
from postingengine.common.amounts import uint128
from postingengine.v1.account_pb2 import AccountFlag, AccountUpdate
from postingengine.v1.admin_service_pb2 import AuditRequest
from postingengine.v1.posting_service_pb2 import UpdateAccountsRequest
from tests.support.clusters.running_node import WAIT_S_MAX, cluster, identity, running_node, transfer

SHOP, OLD, NEW, LOAN = map(identity, range(101, 105))
FIELDS = {"overdraft_limit": uint128(50), "description": "wallet"}


async def test_overdraft_limit_is_enforced_by_default_only_on_new_accounts_and_audit_lists_the_rest(
    tmp_path, monkeypatch
):
    async with running_node(cluster(tmp_path)) as node:
        await node.make_accounts(SHOP)
        await node.make_accounts(LOAN, flags=[AccountFlag.ACCOUNT_FLAG_CREDITS_MUST_NOT_EXCEED_DEBITS], **FIELDS)
        with monkeypatch.context() as earlier_release:
            earlier_release.setattr(posting, "post_with_implied_limits", account_commands.post_commands)
            await node.make_accounts(OLD, **FIELDS)

        results = await node.make_accounts(NEW, OLD, NEW, LOAN, **FIELDS)
        assert [(result.outcome, result.replayed) for result in results] == [
            (Outcome.ACCOUNT_CREATED, False),
            (Outcome.ACCOUNT_CREATED, True),
            (Outcome.ACCOUNT_CREATED, True),
            (Outcome.ID_REUSED_WITH_DIFFERENT_FLAGS, False),
        ]
        payments = [(NEW, 51), (NEW, 50), (OLD, 5000), (LOAN, 5000)]
        results = await node.post(
            *(transfer(id, payer, SHOP, amount) for id, (payer, amount) in enumerate(payments, 1))
        )
        assert [result.outcome for result in results] == [Outcome.INSUFFICIENT_FUNDS, *[Outcome.POSTED] * 3]

        (ledger,) = (await node.admin.Audit(AuditRequest(), timeout=WAIT_S_MAX)).groups[0].trial_balances
        assert (ledger.unenforced_overdrafts, list(ledger.unenforced_overdraft_accounts)) == (1, [OLD])


async def test_a_new_overdraft_limit_that_would_limit_nothing_is_rejected(tmp_path, monkeypatch):
    debit_limit = AccountFlag.ACCOUNT_FLAG_DEBITS_MUST_NOT_EXCEED_CREDITS
    async with running_node(cluster(tmp_path)) as node:
        await node.make_accounts(SHOP, LOAN)
        await node.make_accounts(NEW, **FIELDS)
        with monkeypatch.context() as earlier_release:
            earlier_release.setattr(posting, "post_with_implied_limits", account_commands.post_commands)
            await node.make_accounts(OLD, **FIELDS)
        changes = [(SHOP, 9, None), (NEW, 9, None), (LOAN, 9, debit_limit), (OLD, 50, None)]
        updates = [
            AccountUpdate(
                id=identity(number),
                account=account,
                ledger=1,
                expected_version=1,
                overdraft_limit=uint128(overdraft),
                add_balance_limit=limit,
            )
            for number, (account, overdraft, limit) in enumerate(changes, 1)
        ]
        response = await node.posting.UpdateAccounts(UpdateAccountsRequest(updates=updates), timeout=WAIT_S_MAX)
    assert "would limit nothing" in response.results[0].fault.message
    assert [result.outcome for result in response.results[1:]] == [Outcome.ACCOUNT_UPDATED] * 3

"""Proposals of postings and account commands, through the Python client on a secure cluster of two groups."""

import asyncio
import json
import logging
from decimal import Decimal

import pytest
import pytest_asyncio

from engine.core.proposals import PENDING_PER_PROPOSER_MAX
from engine.process.logs import JsonFormatter
from engine.rpc.faults import CallFailed, outcome_unknown
from engine.storage.erasure.key_file import KeyFile
from engine.storage.erasure.key_ring import KeyRing
from postingengine import (
    AMOUNT_ALL,
    Account,
    AccountFlag,
    AccountUpdate,
    Commit,
    Fault,
    Flag,
    NotAllowed,
    NotFound,
    Pay,
    Payment,
    ProposalState,
    Refund,
    Transfer,
    new_id,
)
from postingengine.v1.admin_service_pb2 import ChangeRolesRequest
from router.approvals.handlers import ProposalHandlers
from tests.support.security.approval_cluster import DOLLARS, MORE_DOLLARS, approval_cluster, grant, name_caller
from tests.support.storage.recoverable_texts import find_markers

pytestmark = [pytest.mark.long, pytest.mark.asyncio(loop_scope="module")]

ERASED_KINDS = ("transfer", "payment", "refund", "update")
BOTH_NAMES = f"{name_caller('maker')} approved by {name_caller('checker')}"


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def bank(tmp_path_factory):
    async with approval_cluster(tmp_path_factory.mktemp("bank")) as running:
        yield running


def pay(bank, amount="10.00", **fields):
    return Transfer(bank.payer, bank.payee, Decimal(amount), "EUR", **fields)


async def fail(call):
    with pytest.raises(Fault) as error:
        await call
    return error.value


async def approve(bank, proposal):
    return await bank.checker.approve(proposal.id, proposal.digest)


async def is_stored(bank, transfer):
    return (await bank.operator.transfers([transfer.id]))[0] is not None


async def erase(bank, account, proposal):
    """Redact an account, and wait until a proposal that names it is erased."""
    for changes in ({"closed": True}, {"redact": True}):
        state = await bank.operator.account(account)
        assert (await bank.operator.update_account(state.changed(**changes))).posted
    async with asyncio.timeout(30):
        while (await bank.checker.proposal(proposal.id)).items:
            await asyncio.sleep(0.1)


async def crash(*_, **__):
    raise CallFailed(outcome_unknown("the router has crashed"))


@pytest.mark.money
async def test_a_forced_payout_posts_once_and_only_after_its_approval(bank, caplog):
    caplog.set_level(logging.INFO, "audit.approvals")
    transfer = pay(bank, "1000000.00", flags=Flag.FORCE, description="payout")
    denial = await fail(bank.maker.post_transfer(transfer))
    assert isinstance(denial, NotAllowed) and denial.reason == "APPROVAL_REQUIRED" and "--propose" in denial.message
    before = await bank.cluster.balance(bank.payee)
    proposal = await bank.maker.propose(transfer, reason="ticket 7")
    assert await bank.maker.propose(transfer, id=proposal.id, reason="ticket 7") == proposal
    assert not await is_stored(bank, transfer)
    (item,) = (await bank.checker.proposal(proposal.id)).items
    assert (item["amount"], item["ledger"], item["flags"], item["description"]) == (
        "1000000.00",
        "EUR",
        "force",
        "payout",
    )

    results = await asyncio.gather(*(approve(bank, proposal) for _ in range(4)))
    assert {(result.state, result.outcomes) for result in results} == {(ProposalState.DONE, ("POSTED",))}
    assert await bank.cluster.balance(bank.payee) == before + 100_000_000
    assert (results[0].items, results[0].reason) == ((), "")
    assert await bank.maker.propose(transfer, id=proposal.id, reason="ticket 7") == results[0]
    history = await bank.operator.history(transfer.id)
    assert history.events[0].asked_by == BOTH_NAMES
    for caller in ("client/maker", "client/checker"):
        pages = [page async for page in bank.operator.transfer_pages(caller=caller)]
        assert transfer.id in [stored.transfer.id for page in pages for stored in page]
    lines = [json.loads(JsonFormatter({}).format(record)) for record in caplog.records]
    lines = [line for line in lines if line.get("proposal") == proposal.id.hex()]
    assert {(line["digest"], line["proposer"]) for line in lines} == {(proposal.digest, name_caller("maker"))}
    assert {(line["message"], line["caller"]) for line in lines} == {
        ("adding a proposal", name_caller("maker")),
        ("approving a proposal", name_caller("checker")),
        ("finishing a proposal", BOTH_NAMES),
    }


async def test_only_another_entitled_caller_can_approve_and_only_with_the_digest(bank):
    both, transfer = bank.clients["both"], pay(bank)
    proposal, other = await both.propose(transfer), await both.propose(pay(bank))
    assert (await fail(both.approve(proposal.id, proposal.digest))).reason == "APPROVAL_REQUIRED"
    assert (await fail(bank.checker.approve(proposal.id, other.digest))).reason == "PROPOSAL_DIFFERS"
    for caller in ("dollar-checker", "shop", "maker"):
        client = bank.clients[caller]
        assert isinstance(await fail(client.approve(proposal.id, proposal.digest)), NotFound)
        assert proposal.id not in [listed.id for listed in await client.proposals()]
    assert await bank.operator.proposal(proposal.id) == proposal, "an auditor sees it"
    assert (await fail(bank.operator.approve(proposal.id, proposal.digest))).reason == "ROLE_MISSING"
    assert (await both.reject(proposal.id, proposal.digest)).state is ProposalState.REJECTED
    assert (await fail(approve(bank, proposal))).reason == "PROPOSAL_ENDED"
    assert not await is_stored(bank, transfer)


async def test_a_proposer_needs_every_role_of_the_command_until_the_approval(bank):
    teller = bank.clients["teller"]
    for command in (
        pay(bank, flags=Flag.LIMIT_EXEMPT),
        Transfer(DOLLARS, MORE_DOLLARS, 1, "USD"),
        Account(new_id(), "EUR"),
        Payment(Pay([DOLLARS], [MORE_DOLLARS]), 1, "USD"),
    ):
        assert (await fail(teller.propose(command))).reason == "ROLE_MISSING"
    proposal = await teller.propose(transfer := pay(bank))
    await bank.change_roles(revoke=[grant("teller", "post", 1)])
    assert "the proposer has lost a role" in (await fail(approve(bank, proposal))).message
    assert not await is_stored(bank, transfer)
    await bank.change_roles(grant=[grant("teller", "post:needs-approval", 1)])


async def test_a_payment_cannot_reach_a_ledger_that_its_proposal_does_not_name(bank):
    dollars = await bank.operator.post(DOLLARS, MORE_DOLLARS, 500, ledger="USD")
    refund = Payment(Refund(dollars.id), AMOUNT_ALL, "EUR")
    assert isinstance(await fail(bank.clients["teller"].propose(refund)), NotAllowed)


async def test_payments_are_reserved_committed_and_refunded_through_proposals(bank):
    before, hold = (
        await bank.cluster.balance(bank.payee),
        Payment(Pay([bank.payer], [bank.payee], reserve=True), 900, "EUR"),
    )
    for payment, moved in (
        (hold, 0),
        (Payment(Commit(hold.id), 700, "EUR"), 700),
        (Payment(Refund(hold.id), 200, "EUR"), 500),
    ):
        assert (await approve(bank, await bank.maker.propose(payment))).state is ProposalState.DONE
        assert await bank.cluster.balance(bank.payee) == before + moved
    assert isinstance(await fail(bank.maker.propose(Payment(Refund(new_id()), 1, "EUR"))), NotFound)


async def test_a_list_of_transfers_is_one_chain_unless_it_is_independent(bank):
    for independent, first_outcome in ((False, "CHAIN_FAILED"), (True, "POSTED")):
        legs = [pay(bank), Transfer(bank.payer, new_id(), 1, "EUR")]
        result = await approve(bank, await bank.maker.propose(legs, independent=independent))
        assert (result.state, result.outcomes) == (ProposalState.REFUSED, (first_outcome, "CREDIT_ACCOUNT_UNKNOWN"))


async def test_accounts_are_created_and_changed_through_proposals(bank):
    account = Account(new_id(), "EUR", flags=AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS)
    assert (await fail(bank.maker.create_account(account))).reason == "APPROVAL_REQUIRED"
    assert (await approve(bank, await bank.maker.propose(account))).outcomes == ("ACCOUNT_CREATED",)
    update = AccountUpdate(account.id, "EUR", 1, overdraft_limit=Decimal(50), debit_block="court order")
    proposal = await bank.maker.propose(update)
    assert (proposal.items[0]["overdraft_limit"], proposal.items[0]["debit_block"]) == ("50.00", "court order")
    assert (await approve(bank, proposal)).outcomes == ("ACCOUNT_UPDATED",)
    state = await bank.operator.account(account.id)
    assert (state.overdraft_limit, state.debit_block) == (5000, "court order")


@pytest.mark.parametrize("kind", ERASED_KINDS)
async def test_erasing_an_account_erases_the_proposals_that_name_it(bank, kind):
    customer = Account(bank.cluster.accounts(1, 5)[1 + ERASED_KINDS.index(kind)], "EUR")
    assert (await approve(bank, await bank.maker.propose(customer, reason="qzcreatedzq"))).state is ProposalState.DONE
    paid = await bank.operator.post(bank.payer, customer.id, 1, ledger="EUR")
    await bank.operator.post(customer.id, bank.payer, 1, ledger="EUR")
    command = {
        "refund": Payment(Refund(paid.id), 1, "EUR", description="qzrefundzq"),
        "transfer": Transfer(bank.payer, customer.id, 1, "EUR", description="qztransferzq"),
        "payment": Payment(Pay([bank.payer], [customer.id]), 1, "EUR", description="qzpaymentzq"),
        "update": AccountUpdate(customer.id, "EUR", 1, name="qzupdatezq"),
    }[kind]
    erased = await bank.maker.propose(command, reason="qzreasonzq")
    kept = await bank.maker.propose(pay(bank), reason="qzkeptzq")
    plain = await bank.maker.propose(ChangeRolesRequest(grant=[grant(kind, "read")]), reason="qzplainzq")
    assert (await bank.checker.proposal(erased.id)).reason == "qzreasonzq"
    assert find_markers([bank.folder], rb"qz[a-z]+zq", []).keys() == {b"qzplainzq"}

    await erase(bank, customer.id, erased)
    ended = await bank.checker.proposal(erased.id)
    assert (ended.state, ended.outcomes, ended.reason, ended.decider) == (ProposalState.REJECTED, ("ERASED",), "", "")
    assert "erased" in (await fail(approve(bank, erased))).message
    assert (await bank.maker.propose(command, id=erased.id, reason="qzotherzq")).state is ProposalState.REJECTED
    assert (await fail(approve(bank, erased))).reason == "PROPOSAL_ENDED"
    assert (await bank.checker.reject(erased.id, erased.digest)).state is ProposalState.REJECTED
    assert {(await approve(bank, proposal)).state for proposal in (kept, plain)} == {ProposalState.DONE}


async def test_a_proposal_that_is_erased_after_its_approval_ends_without_running(bank, monkeypatch):
    await bank.operator.create_account(customer := Account(new_id(), "EUR"))
    transfers = [pay(bank), Transfer(bank.payer, customer.id, 1, "EUR")]
    proposal = await bank.maker.propose(transfers, independent=True)
    with monkeypatch.context() as patch:
        patch.setattr(ProposalHandlers, "_finish", crash)
        assert (await fail(bank.checker.approve(proposal.id, proposal.digest, timeout_s=0.5))).outcome_unknown
        await erase(bank, customer.id, proposal)
    ended = await approve(bank, proposal)
    assert (ended.state, ended.outcomes) == (ProposalState.REFUSED, ("ERASED",))
    assert await approve(bank, proposal) == ended
    assert not await is_stored(bank, transfers[0])


async def test_an_approver_sees_the_stated_amount_and_the_amount_that_would_move(bank):
    treasury = Account(new_id(), "EUR", flags=AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS)
    await bank.operator.create_account(treasury)
    await bank.operator.post(bank.payer, treasury.id, 90_000, ledger="EUR")
    options = {"flags": Flag.BALANCING_DEBIT, "effective_at": 1_700_000_000 * 10**9}
    sweep = await bank.maker.propose(Transfer(treasury.id, bank.payee, AMOUNT_ALL - 1, "EUR", **options))
    payment = await bank.maker.propose(Payment(Pay([treasury.id], [bank.payee]), 100_000, "EUR", **options))
    assert sweep.items[0]["amount"].replace(".", "") == str(AMOUNT_ALL - 1)
    for proposal in (sweep, payment):
        (row,) = (await bank.clients["both"].proposal(proposal.id)).dry_run
        assert (row["outcome"], row["amount"], row["debit_account"]) == ("POSTED", "900.00", str(treasury.id))
    await approve(bank, sweep)
    assert (await bank.checker.proposal(payment.id)).dry_run[0]["amount"] == "0.00"

    await bank.change_roles(grant=[grant("dollar-checker", "post:needs-approval")])
    own = await bank.clients["dollar-checker"].propose(pay(bank))
    assert not (await bank.clients["dollar-checker"].proposal(own.id)).dry_run, "a balance needs the role read"


async def test_an_auditor_sees_a_rejected_request_and_the_reason_until_an_erasure(bank):
    await bank.operator.create_account(customer := Account(new_id(), "EUR"))
    proposal = await bank.maker.propose(Transfer(bank.payer, customer.id, 700, "EUR"), reason="goodwill")
    assert (await fail(bank.checker.reject(proposal.id, proposal.digest, reason="a\nb"))).reason == "TEXT_INVALID"
    await bank.checker.reject(proposal.id, proposal.digest, reason="qynoticketyq")
    seen = await bank.operator.proposal(proposal.id)
    assert (seen.items, seen.reason, seen.rejection_reason) == (proposal.items, "goodwill", "qynoticketyq")
    assert not find_markers([bank.folder], rb"qy[a-z]+yq", [])
    await erase(bank, customer.id, proposal)
    assert not (await bank.operator.proposal(proposal.id)).rejection_reason


async def test_proposals_end_if_no_replica_has_their_key(tmp_path, monkeypatch):
    async with approval_cluster(tmp_path) as bank:
        waiting, running = [await bank.maker.propose(pay(bank)) for _ in range(2)]
        with monkeypatch.context() as patch:
            patch.setattr(ProposalHandlers, "_finish", crash)
            await fail(bank.checker.approve(running.id, running.digest, timeout_s=0.5))
            patch.setattr(KeyFile, "ring", property(lambda _: KeyRing(), lambda *_: None), raising=False)
            ended = [await bank.checker.proposal(proposal.id) for proposal in (waiting, running)]
        assert [proposal.state for proposal in ended] == [ProposalState.REJECTED, ProposalState.REFUSED]
        assert {proposal.outcomes for proposal in ended} == {("KEY_LOST",)}
        assert "key is lost" in (await fail(approve(bank, waiting))).message


async def test_a_proposal_reports_which_items_were_stored_before(bank):
    await bank.operator.post_transfer(posted := pay(bank))
    ended = await approve(bank, await bank.maker.propose([pay(bank), posted], independent=True))
    assert (ended.outcomes, ended.replayed_items) == (("POSTED", "POSTED"), (1,))


async def test_an_id_names_one_command_also_after_the_end(bank):
    proposal = await bank.maker.propose(transfer := pay(bank), reason="first")
    assert (await fail(bank.maker.propose(transfer, id=proposal.id, reason="second"))).reason == "PROPOSAL_DIFFERS"
    assert (await fail(bank.clients["both"].propose(transfer, id=proposal.id))).reason == "PROPOSAL_DIFFERS"
    await approve(bank, proposal)
    assert (await fail(bank.maker.propose(pay(bank), id=proposal.id, reason="first"))).reason == "PROPOSAL_DIFFERS"


async def test_an_expired_proposal_cannot_be_approved(bank):
    proposal = await bank.maker.propose(transfer := pay(bank), expires_after_s=1)
    while (await bank.maker.proposal(proposal.id)).state is ProposalState.OPEN:
        await asyncio.sleep(0.1)
    assert (await fail(approve(bank, proposal))).reason == "PROPOSAL_ENDED"
    assert not await is_stored(bank, transfer)


@pytest.mark.money
async def test_a_router_finishes_an_approved_proposal_without_any_request(bank, monkeypatch):
    proposal = await bank.maker.propose(transfer := pay(bank))
    with monkeypatch.context() as patch:
        patch.setattr(ProposalHandlers, "_finish", crash)
        assert (await fail(bank.checker.approve(proposal.id, proposal.digest, timeout_s=0.5))).outcome_unknown
        assert (await fail(bank.checker.reject(proposal.id, proposal.digest))).reason == "PROPOSAL_ENDED"
        assert not await is_stored(bank, transfer)
    async with asyncio.timeout(40):
        while (await bank.maker.proposal(proposal.id)).state is not ProposalState.DONE:
            await asyncio.sleep(0.2)
    assert await is_stored(bank, transfer)


async def test_invalid_and_oversized_proposals_are_refused_at_once(bank):
    for command, options, reason in (
        (Transfer(bank.payer, bank.payer, 1, "EUR"), {}, "ACCOUNTS_SAME"),
        ([pay(bank, description="x" * 250) for _ in range(120)], {}, "BATCH_TOO_LARGE"),
        (pay(bank), {"reason": "two\nlines"}, "TEXT_INVALID"),
        (pay(bank), {"expires_after_s": 31 * 86_400}, "VALUE_OUT_OF_RANGE"),
        (AccountUpdate(bank.payer, "EUR", 1, limits_time_zone="Mars/Olympus"), {}, "VALUE_OUT_OF_RANGE"),
    ):
        assert (await fail(bank.maker.propose(command, **options))).reason == reason


async def test_one_proposer_cannot_use_up_the_open_proposals(bank):
    both = bank.clients["both"]
    own_count = sum(proposal.proposer == name_caller("both") for proposal in await both.proposals())
    proposals = [await both.propose(pay(bank)) for _ in range(PENDING_PER_PROPOSER_MAX - own_count)]
    assert (await fail(both.propose(pay(bank)))).reason == "TOO_MANY_PROPOSALS"
    proposals += [await bank.maker.propose(pay(bank)) for _ in range(40)]
    listed = [proposal.id for proposal in await bank.checker.proposals()]
    assert listed[: len(proposals)] == [proposal.id for proposal in reversed(proposals)], "on two pages"
    for proposal in proposals:
        await bank.checker.reject(proposal.id, proposal.digest)

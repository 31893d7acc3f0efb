"""A valid request for each public RPC, with the roles that allow it."""

from typing import Any

from engine.core.roles import Role
from postingengine.common.spelling import format_id
from postingengine.v1 import admin_service_pb2 as admin
from postingengine.v1 import (
    day_report_pb2,
    entry_sums_pb2,
    event_pb2,
    finding_pb2,
    history_pb2,
    payment_pb2,
    totals_pb2,
)
from postingengine.v1 import posting_service_pb2 as posting
from postingengine.v1.account_pb2 import Account, AccountUpdate
from postingengine.v1.annotation_pb2 import AnnotateTransfersRequest, AnnotationChange
from postingengine.v1.payment_pb2 import GetPaymentRequest, Payment, PostPaymentsRequest
from postingengine.v1.transfer_pb2 import TransferFlag
from tests.support.clusters.running_node import identity, transfer
from tests.support.security.roles import NODES_ONLY

HERE, ELSEWHERE = 1, 2
"""Ledgers: all that the tests ask is about the first one."""
ALICE, BOB, NEW = identity(1), identity(3), identity(2)
HOT, DOLLARS = identity(4), identity(5)
"""An account to be split, and one of the other ledger."""

PAYMENT = posting.PostTransfersRequest(transfers=[transfer(100, ALICE, BOB)])
FORCED = posting.PostTransfersRequest(transfers=[transfer(101, ALICE, BOB, flags=[TransferFlag.TRANSFER_FLAG_FORCE])])
WHOLE_PAYMENT = Payment(
    id=format_id(identity(102)),
    ledger=str(HERE),
    amount="0.01",
    pay={"sources": [format_id(ALICE)], "destinations": [{"account": format_id(BOB)}]},
)
CALLS: dict[str, tuple[Any, set[Role]]] = {
    "PostingService/CreateAccounts": (
        posting.CreateAccountsRequest(accounts=[Account(id=NEW, ledger=HERE)]),
        {Role.ACCOUNTS},
    ),
    "PostingService/UpdateAccounts": (
        posting.UpdateAccountsRequest(updates=[AccountUpdate(id=identity(9), account=ALICE, ledger=HERE)]),
        {Role.ACCOUNTS},
    ),
    "PostingService/PostTransfers": (PAYMENT, {Role.POST}),
    "PostingService/PostPayments": (PostPaymentsRequest(payments=[WHOLE_PAYMENT]), {Role.POST}),
    "PostingService/GetPayment": (GetPaymentRequest(id=format_id(identity(99))), {Role.READ}),
    "PostingService/StreamTransfers": (posting.StreamTransfersRequest(batch_number=1, batch=PAYMENT), {Role.POST}),
    "PostingService/AnnotateTransfers": (
        AnnotateTransfersRequest(changes=[AnnotationChange(id=identity(9), transfer=identity(99), set={"case": "7"})]),
        {Role.ANNOTATE},
    ),
    "PostingService/GetAccounts": (posting.GetAccountsRequest(ids=[ALICE]), {Role.READ}),
    "PostingService/GetTransfers": (posting.GetTransfersRequest(ids=[identity(99)], account=ALICE), {Role.READ}),
    "PostingService/GetTransferHistory": (history_pb2.GetTransferHistoryRequest(id=identity(99)), {Role.READ}),
    "PostingService/GetChain": (posting.GetChainRequest(id=identity(99)), {Role.READ}),
    "PostingService/ListEntries": (posting.ListEntriesRequest(account=ALICE, basis=1), {Role.READ}),
    "PostingService/GetBalanceAt": (posting.GetBalanceAtRequest(account=ALICE, basis=1, time=1), {Role.READ}),
    "PostingService/GetTransferBalances": (posting.GetTransferBalancesRequest(ids=[identity(99)]), {Role.READ}),
    "PostingService/ListAccountChanges": (history_pb2.ListAccountChangesRequest(account=ALICE), {Role.READ}),
    "PostingService/GetTotals": (totals_pb2.GetTotalsRequest(ledger=HERE), {Role.READ}),
    "PostingService/ListTransfers": (finding_pb2.ListTransfersRequest(account=ALICE, ledger=HERE), {Role.READ}),
    "PostingService/ListAccounts": (finding_pb2.ListAccountsRequest(ledger=HERE), {Role.READ}),
    "PostingService/ListLedgers": (posting.ListLedgersRequest(), set(Role)),
    "PostingService/MakeIds": (posting.MakeIdsRequest(near=ALICE, count=1), set(Role)),
    "PostingService/Subscribe": (event_pb2.SubscribeRequest(ledgers=[HERE]), {Role.READ}),
    "PostingService/KeepPlace": (
        event_pb2.KeepPlaceRequest(subscription="books", instance=identity(5), action=1, ledgers=[HERE]),  # type: ignore[arg-type]
        {Role.READ},
    ),
    "PaymentService/CreateAccount": (
        payment_pb2.CreateAccountRequest(id=format_id(NEW), ledger="EUR"),
        {Role.ACCOUNTS},
    ),
    "PaymentService/UpdateAccount": (
        payment_pb2.UpdateAccountRequest(id=format_id(identity(9)), account=format_id(ALICE), ledger="EUR"),
        {Role.ACCOUNTS},
    ),
    "PaymentService/GetAccount": (payment_pb2.GetAccountRequest(id=format_id(ALICE)), {Role.READ}),
    "PaymentService/PostPayments": (PostPaymentsRequest(payments=[WHOLE_PAYMENT]), {Role.POST}),
    "PaymentService/GetPayment": (GetPaymentRequest(id=format_id(identity(99))), {Role.READ}),
    "PaymentService/ListPayments": (payment_pb2.ListPaymentsRequest(), {Role.READ}),
    "PaymentService/ListStatementLines": (payment_pb2.ListStatementLinesRequest(account=format_id(ALICE)), {Role.READ}),
    "PaymentService/FollowEvents": (payment_pb2.FollowEventsRequest(ledgers=["EUR"]), {Role.READ}),
    "AdminService/DescribeCluster": (admin.DescribeClusterRequest(), set(Role)),
    "AdminService/ListOpen": (admin.ListOpenRequest(), {Role.AUDIT, Role.OPERATE}),
    "AdminService/Audit": (admin.AuditRequest(), {Role.AUDIT}),
    "AdminService/ReportHeat": (admin.ReportHeatRequest(), {Role.AUDIT, Role.OPERATE}),
    "AdminService/SplitAccount": (admin.SplitAccountRequest(account=HOT, buckets=2), {Role.OPERATE}),
    "AdminService/MergeAccount": (admin.MergeAccountRequest(account=HOT), {Role.OPERATE}),
    "AdminService/AcceptTime": (admin.AcceptTimeRequest(), {Role.OPERATE}),
    "AdminService/TransferLeadership": (admin.TransferLeadershipRequest(), {Role.OPERATE}),
    "AdminService/ChangeReplicas": (admin.ChangeReplicasRequest(replicas=["a"]), {Role.OPERATE}),
    "AdminService/AddLedger": (admin.AddLedgerRequest(code="EUR", scale=2), {Role.OPERATE}),
    "AdminService/RouteChains": (admin.RouteChainsRequest(), {Role.OPERATE}),
    "AdminService/RenameLedger": (admin.RenameLedgerRequest(ledger=1, code="EUR"), {Role.OPERATE}),
    "AdminService/ReadDays": (admin.ReadDaysRequest(), set(Role)),
    "AdminService/CloseDay": (admin.CloseDayRequest(date="2026-12-17"), {Role.OPERATE}),
    "AdminService/ReportDay": (day_report_pb2.ReportDayRequest(date="2026-12-17"), {Role.AUDIT}),
    "AdminService/SumEntries": (entry_sums_pb2.SumEntriesRequest(date="2026-12-17", ledger=HERE), {Role.AUDIT}),
    "AdminService/ChangeCalendar": (admin.ChangeCalendarRequest(), {Role.OPERATE}),
    "AdminService/ReadBookSettings": (admin.ReadBookSettingsRequest(), set(Role)),
    "AdminService/SetChart": (admin.SetChartRequest(), {Role.OPERATE}),
    "AdminService/LockPeriod": (admin.LockPeriodRequest(date="2200-01-01"), {Role.OPERATE}),
    "AdminService/UnlockPeriod": (admin.UnlockPeriodRequest(date="2200-01-01"), {Role.UNLOCK}),
    "AdminService/ReadSettings": (
        admin.ReadSettingsRequest(),
        {Role.AUDIT, Role.OPERATE, Role.ADMIN, Role.PROPOSE_ADMIN},
    ),
    "AdminService/MarkTime": (admin.MarkTimeRequest(), {Role.AUDIT}),
    "AdminService/ReadJournal": (admin.ReadJournalRequest(), {Role.AUDIT}),
    "AdminService/NoteBackup": (admin.NoteBackupRequest(), {Role.AUDIT}),
    "AdminService/ChangeRoles": (admin.ChangeRolesRequest(), {Role.ADMIN}),
    "AdminService/Propose": (admin.ProposeRequest(id=identity(9)), set(Role)),
    "AdminService/DecideProposal": (admin.DecideProposalRequest(id=identity(9), decision=1), set(Role)),  # type: ignore[arg-type]
    "AdminService/ListProposals": (admin.ListProposalsRequest(), set(Role)),
}
"""Each call of the public contract, and who may make it."""


OF_PROPOSALS = {"AdminService/Propose", "AdminService/DecideProposal", "AdminService/ListProposals"}
ROUTERS_ONLY = {
    "AdminService/SplitAccount",
    "AdminService/MergeAccount",
    "PostingService/GetTransferBalances",
    *(call for call in CALLS if call.startswith("PaymentService/")),
    *OF_PROPOSALS,
}
FOR_ANYBODY = {
    *OF_PROPOSALS,
    *("PostingService/ListLedgers", "PostingService/MakeIds"),
    *("AdminService/DescribeCluster", "AdminService/ReadDays", "AdminService/ReadBookSettings"),
}
"""With any role in any ledger."""
IN_PARTS = {"AdminService/ListOpen", "AdminService/Audit", "PaymentService/ListPayments"}
"""Whoever has the role in a ledger is told of that one."""
OF_THE_CLUSTER = {
    f"AdminService/{name}"
    for name in (
        *("TransferLeadership", "ChangeReplicas", "AddLedger", "ReportHeat", "ReadSettings", "ChangeRoles"),
        *("CloseDay", "ReportDay", "ChangeCalendar", "RouteChains", "AcceptTime"),
        *("SetChart", "LockPeriod", "UnlockPeriod"),
    )
} | NODES_ONLY
"""One ledger is not enough."""

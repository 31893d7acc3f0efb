# Generated from the contract by proto/contract.py: do not edit.
from collections.abc import AsyncIterator, Awaitable
from typing import overload, type_check_only

import grpc
import grpc.aio

from postingengine.v1 import admin_service_pb2 as messages

class AdminServiceStub:
    @overload  # type: ignore[misc]
    def __new__(cls, channel: grpc.Channel) -> AdminServiceStub: ...
    @overload
    def __new__(cls, channel: grpc.aio.Channel) -> AdminServiceAsyncStub: ...
    DescribeCluster: grpc.UnaryUnaryMultiCallable[messages.DescribeClusterRequest, messages.DescribeClusterResponse]
    ListOpen: grpc.UnaryUnaryMultiCallable[messages.ListOpenRequest, messages.ListOpenResponse]
    Audit: grpc.UnaryUnaryMultiCallable[messages.AuditRequest, messages.AuditResponse]
    ReportHeat: grpc.UnaryUnaryMultiCallable[messages.ReportHeatRequest, messages.ReportHeatResponse]
    SplitAccount: grpc.UnaryUnaryMultiCallable[messages.SplitAccountRequest, messages.SplitAccountResponse]
    MergeAccount: grpc.UnaryUnaryMultiCallable[messages.MergeAccountRequest, messages.MergeAccountResponse]
    RouteChains: grpc.UnaryUnaryMultiCallable[messages.RouteChainsRequest, messages.RouteChainsResponse]
    TransferLeadership: grpc.UnaryUnaryMultiCallable[messages.TransferLeadershipRequest, messages.TransferLeadershipResponse]
    AcceptTime: grpc.UnaryUnaryMultiCallable[messages.AcceptTimeRequest, messages.AcceptTimeResponse]
    ChangeReplicas: grpc.UnaryUnaryMultiCallable[messages.ChangeReplicasRequest, messages.ChangeReplicasResponse]
    AddLedger: grpc.UnaryUnaryMultiCallable[messages.AddLedgerRequest, messages.AddLedgerResponse]
    RenameLedger: grpc.UnaryUnaryMultiCallable[messages.RenameLedgerRequest, messages.RenameLedgerResponse]
    ReadSettings: grpc.UnaryUnaryMultiCallable[messages.ReadSettingsRequest, messages.ReadSettingsResponse]
    ChangeRoles: grpc.UnaryUnaryMultiCallable[messages.ChangeRolesRequest, messages.ChangeRolesResponse]
    Propose: grpc.UnaryUnaryMultiCallable[messages.ProposeRequest, messages.ProposeResponse]
    DecideProposal: grpc.UnaryUnaryMultiCallable[messages.DecideProposalRequest, messages.DecideProposalResponse]
    ListProposals: grpc.UnaryUnaryMultiCallable[messages.ListProposalsRequest, messages.ListProposalsResponse]
    ReadDays: grpc.UnaryUnaryMultiCallable[messages.ReadDaysRequest, messages.ReadDaysResponse]
    CloseDay: grpc.UnaryUnaryMultiCallable[messages.CloseDayRequest, messages.CloseDayResponse]
    ReportDay: grpc.UnaryUnaryMultiCallable[messages.ReportDayRequest, messages.ReportDayResponse]
    SumEntries: grpc.UnaryUnaryMultiCallable[messages.SumEntriesRequest, messages.SumEntriesResponse]
    ChangeCalendar: grpc.UnaryUnaryMultiCallable[messages.ChangeCalendarRequest, messages.ChangeCalendarResponse]
    ReadBookSettings: grpc.UnaryUnaryMultiCallable[messages.ReadBookSettingsRequest, messages.ReadBookSettingsResponse]
    SetChart: grpc.UnaryUnaryMultiCallable[messages.SetChartRequest, messages.SetChartResponse]
    LockPeriod: grpc.UnaryUnaryMultiCallable[messages.LockPeriodRequest, messages.LockPeriodResponse]
    UnlockPeriod: grpc.UnaryUnaryMultiCallable[messages.UnlockPeriodRequest, messages.UnlockPeriodResponse]
    MarkTime: grpc.UnaryUnaryMultiCallable[messages.MarkTimeRequest, messages.MarkTimeResponse]
    ReadJournal: grpc.UnaryUnaryMultiCallable[messages.ReadJournalRequest, messages.ReadJournalResponse]
    NoteBackup: grpc.UnaryUnaryMultiCallable[messages.NoteBackupRequest, messages.NoteBackupResponse]

@type_check_only
class AdminServiceAsyncStub:
    DescribeCluster: grpc.aio.UnaryUnaryMultiCallable[messages.DescribeClusterRequest, messages.DescribeClusterResponse]
    ListOpen: grpc.aio.UnaryUnaryMultiCallable[messages.ListOpenRequest, messages.ListOpenResponse]
    Audit: grpc.aio.UnaryUnaryMultiCallable[messages.AuditRequest, messages.AuditResponse]
    ReportHeat: grpc.aio.UnaryUnaryMultiCallable[messages.ReportHeatRequest, messages.ReportHeatResponse]
    SplitAccount: grpc.aio.UnaryUnaryMultiCallable[messages.SplitAccountRequest, messages.SplitAccountResponse]
    MergeAccount: grpc.aio.UnaryUnaryMultiCallable[messages.MergeAccountRequest, messages.MergeAccountResponse]
    RouteChains: grpc.aio.UnaryUnaryMultiCallable[messages.RouteChainsRequest, messages.RouteChainsResponse]
    TransferLeadership: grpc.aio.UnaryUnaryMultiCallable[messages.TransferLeadershipRequest, messages.TransferLeadershipResponse]
    AcceptTime: grpc.aio.UnaryUnaryMultiCallable[messages.AcceptTimeRequest, messages.AcceptTimeResponse]
    ChangeReplicas: grpc.aio.UnaryUnaryMultiCallable[messages.ChangeReplicasRequest, messages.ChangeReplicasResponse]
    AddLedger: grpc.aio.UnaryUnaryMultiCallable[messages.AddLedgerRequest, messages.AddLedgerResponse]
    RenameLedger: grpc.aio.UnaryUnaryMultiCallable[messages.RenameLedgerRequest, messages.RenameLedgerResponse]
    ReadSettings: grpc.aio.UnaryUnaryMultiCallable[messages.ReadSettingsRequest, messages.ReadSettingsResponse]
    ChangeRoles: grpc.aio.UnaryUnaryMultiCallable[messages.ChangeRolesRequest, messages.ChangeRolesResponse]
    Propose: grpc.aio.UnaryUnaryMultiCallable[messages.ProposeRequest, messages.ProposeResponse]
    DecideProposal: grpc.aio.UnaryUnaryMultiCallable[messages.DecideProposalRequest, messages.DecideProposalResponse]
    ListProposals: grpc.aio.UnaryUnaryMultiCallable[messages.ListProposalsRequest, messages.ListProposalsResponse]
    ReadDays: grpc.aio.UnaryUnaryMultiCallable[messages.ReadDaysRequest, messages.ReadDaysResponse]
    CloseDay: grpc.aio.UnaryUnaryMultiCallable[messages.CloseDayRequest, messages.CloseDayResponse]
    ReportDay: grpc.aio.UnaryUnaryMultiCallable[messages.ReportDayRequest, messages.ReportDayResponse]
    SumEntries: grpc.aio.UnaryUnaryMultiCallable[messages.SumEntriesRequest, messages.SumEntriesResponse]
    ChangeCalendar: grpc.aio.UnaryUnaryMultiCallable[messages.ChangeCalendarRequest, messages.ChangeCalendarResponse]
    ReadBookSettings: grpc.aio.UnaryUnaryMultiCallable[messages.ReadBookSettingsRequest, messages.ReadBookSettingsResponse]
    SetChart: grpc.aio.UnaryUnaryMultiCallable[messages.SetChartRequest, messages.SetChartResponse]
    LockPeriod: grpc.aio.UnaryUnaryMultiCallable[messages.LockPeriodRequest, messages.LockPeriodResponse]
    UnlockPeriod: grpc.aio.UnaryUnaryMultiCallable[messages.UnlockPeriodRequest, messages.UnlockPeriodResponse]
    MarkTime: grpc.aio.UnaryUnaryMultiCallable[messages.MarkTimeRequest, messages.MarkTimeResponse]
    ReadJournal: grpc.aio.UnaryUnaryMultiCallable[messages.ReadJournalRequest, messages.ReadJournalResponse]
    NoteBackup: grpc.aio.UnaryUnaryMultiCallable[messages.NoteBackupRequest, messages.NoteBackupResponse]

class AdminServiceServicer:
    def DescribeCluster(
        self, request: messages.DescribeClusterRequest, context: grpc.aio.ServicerContext[messages.DescribeClusterRequest, messages.DescribeClusterResponse]
    ) -> Awaitable[messages.DescribeClusterResponse]: ...
    def ListOpen(
        self, request: messages.ListOpenRequest, context: grpc.aio.ServicerContext[messages.ListOpenRequest, messages.ListOpenResponse]
    ) -> Awaitable[messages.ListOpenResponse]: ...
    def Audit(
        self, request: messages.AuditRequest, context: grpc.aio.ServicerContext[messages.AuditRequest, messages.AuditResponse]
    ) -> Awaitable[messages.AuditResponse]: ...
    def ReportHeat(
        self, request: messages.ReportHeatRequest, context: grpc.aio.ServicerContext[messages.ReportHeatRequest, messages.ReportHeatResponse]
    ) -> Awaitable[messages.ReportHeatResponse]: ...
    def SplitAccount(
        self, request: messages.SplitAccountRequest, context: grpc.aio.ServicerContext[messages.SplitAccountRequest, messages.SplitAccountResponse]
    ) -> Awaitable[messages.SplitAccountResponse]: ...
    def MergeAccount(
        self, request: messages.MergeAccountRequest, context: grpc.aio.ServicerContext[messages.MergeAccountRequest, messages.MergeAccountResponse]
    ) -> Awaitable[messages.MergeAccountResponse]: ...
    def RouteChains(
        self, request: messages.RouteChainsRequest, context: grpc.aio.ServicerContext[messages.RouteChainsRequest, messages.RouteChainsResponse]
    ) -> Awaitable[messages.RouteChainsResponse]: ...
    def TransferLeadership(
        self, request: messages.TransferLeadershipRequest, context: grpc.aio.ServicerContext[messages.TransferLeadershipRequest, messages.TransferLeadershipResponse]
    ) -> Awaitable[messages.TransferLeadershipResponse]: ...
    def AcceptTime(
        self, request: messages.AcceptTimeRequest, context: grpc.aio.ServicerContext[messages.AcceptTimeRequest, messages.AcceptTimeResponse]
    ) -> Awaitable[messages.AcceptTimeResponse]: ...
    def ChangeReplicas(
        self, request: messages.ChangeReplicasRequest, context: grpc.aio.ServicerContext[messages.ChangeReplicasRequest, messages.ChangeReplicasResponse]
    ) -> Awaitable[messages.ChangeReplicasResponse]: ...
    def AddLedger(
        self, request: messages.AddLedgerRequest, context: grpc.aio.ServicerContext[messages.AddLedgerRequest, messages.AddLedgerResponse]
    ) -> Awaitable[messages.AddLedgerResponse]: ...
    def RenameLedger(
        self, request: messages.RenameLedgerRequest, context: grpc.aio.ServicerContext[messages.RenameLedgerRequest, messages.RenameLedgerResponse]
    ) -> Awaitable[messages.RenameLedgerResponse]: ...
    def ReadSettings(
        self, request: messages.ReadSettingsRequest, context: grpc.aio.ServicerContext[messages.ReadSettingsRequest, messages.ReadSettingsResponse]
    ) -> Awaitable[messages.ReadSettingsResponse]: ...
    def ChangeRoles(
        self, request: messages.ChangeRolesRequest, context: grpc.aio.ServicerContext[messages.ChangeRolesRequest, messages.ChangeRolesResponse]
    ) -> Awaitable[messages.ChangeRolesResponse]: ...
    def Propose(
        self, request: messages.ProposeRequest, context: grpc.aio.ServicerContext[messages.ProposeRequest, messages.ProposeResponse]
    ) -> Awaitable[messages.ProposeResponse]: ...
    def DecideProposal(
        self, request: messages.DecideProposalRequest, context: grpc.aio.ServicerContext[messages.DecideProposalRequest, messages.DecideProposalResponse]
    ) -> Awaitable[messages.DecideProposalResponse]: ...
    def ListProposals(
        self, request: messages.ListProposalsRequest, context: grpc.aio.ServicerContext[messages.ListProposalsRequest, messages.ListProposalsResponse]
    ) -> Awaitable[messages.ListProposalsResponse]: ...
    def ReadDays(
        self, request: messages.ReadDaysRequest, context: grpc.aio.ServicerContext[messages.ReadDaysRequest, messages.ReadDaysResponse]
    ) -> Awaitable[messages.ReadDaysResponse]: ...
    def CloseDay(
        self, request: messages.CloseDayRequest, context: grpc.aio.ServicerContext[messages.CloseDayRequest, messages.CloseDayResponse]
    ) -> Awaitable[messages.CloseDayResponse]: ...
    def ReportDay(
        self, request: messages.ReportDayRequest, context: grpc.aio.ServicerContext[messages.ReportDayRequest, messages.ReportDayResponse]
    ) -> Awaitable[messages.ReportDayResponse]: ...
    def SumEntries(
        self, request: messages.SumEntriesRequest, context: grpc.aio.ServicerContext[messages.SumEntriesRequest, messages.SumEntriesResponse]
    ) -> Awaitable[messages.SumEntriesResponse]: ...
    def ChangeCalendar(
        self, request: messages.ChangeCalendarRequest, context: grpc.aio.ServicerContext[messages.ChangeCalendarRequest, messages.ChangeCalendarResponse]
    ) -> Awaitable[messages.ChangeCalendarResponse]: ...
    def ReadBookSettings(
        self, request: messages.ReadBookSettingsRequest, context: grpc.aio.ServicerContext[messages.ReadBookSettingsRequest, messages.ReadBookSettingsResponse]
    ) -> Awaitable[messages.ReadBookSettingsResponse]: ...
    def SetChart(
        self, request: messages.SetChartRequest, context: grpc.aio.ServicerContext[messages.SetChartRequest, messages.SetChartResponse]
    ) -> Awaitable[messages.SetChartResponse]: ...
    def LockPeriod(
        self, request: messages.LockPeriodRequest, context: grpc.aio.ServicerContext[messages.LockPeriodRequest, messages.LockPeriodResponse]
    ) -> Awaitable[messages.LockPeriodResponse]: ...
    def UnlockPeriod(
        self, request: messages.UnlockPeriodRequest, context: grpc.aio.ServicerContext[messages.UnlockPeriodRequest, messages.UnlockPeriodResponse]
    ) -> Awaitable[messages.UnlockPeriodResponse]: ...
    def MarkTime(
        self, request: messages.MarkTimeRequest, context: grpc.aio.ServicerContext[messages.MarkTimeRequest, messages.MarkTimeResponse]
    ) -> Awaitable[messages.MarkTimeResponse]: ...
    def ReadJournal(
        self, request: messages.ReadJournalRequest, context: grpc.aio.ServicerContext[messages.ReadJournalRequest, messages.ReadJournalResponse]
    ) -> Awaitable[messages.ReadJournalResponse]: ...
    def NoteBackup(
        self, request: messages.NoteBackupRequest, context: grpc.aio.ServicerContext[messages.NoteBackupRequest, messages.NoteBackupResponse]
    ) -> Awaitable[messages.NoteBackupResponse]: ...

def add_AdminServiceServicer_to_server(
    servicer: AdminServiceServicer, server: grpc.Server | grpc.aio.Server
) -> None: ...

package postingengine;

import com.google.protobuf.Message;
import io.grpc.MethodDescriptor;
import io.grpc.MethodDescriptor.MethodType;
import io.grpc.protobuf.ProtoUtils;
import postingengine.v1.AnnotateTransfersRequest;
import postingengine.v1.AnnotateTransfersResponse;
import postingengine.v1.CloseDayRequest;
import postingengine.v1.CloseDayResponse;
import postingengine.v1.CreateAccountsRequest;
import postingengine.v1.CreateAccountsResponse;
import postingengine.v1.GetAccountsRequest;
import postingengine.v1.GetAccountsResponse;
import postingengine.v1.GetBalanceAtRequest;
import postingengine.v1.GetBalanceAtResponse;
import postingengine.v1.GetChainRequest;
import postingengine.v1.GetChainResponse;
import postingengine.v1.GetPaymentRequest;
import postingengine.v1.GetPaymentResponse;
import postingengine.v1.GetTotalsRequest;
import postingengine.v1.GetTotalsResponse;
import postingengine.v1.GetTransferHistoryRequest;
import postingengine.v1.GetTransferHistoryResponse;
import postingengine.v1.GetTransfersRequest;
import postingengine.v1.GetTransfersResponse;
import postingengine.v1.KeepPlaceRequest;
import postingengine.v1.KeepPlaceResponse;
import postingengine.v1.ListAccountChangesRequest;
import postingengine.v1.ListAccountChangesResponse;
import postingengine.v1.ListAccountsRequest;
import postingengine.v1.ListAccountsResponse;
import postingengine.v1.ListEntriesRequest;
import postingengine.v1.ListEntriesResponse;
import postingengine.v1.ListLedgersRequest;
import postingengine.v1.ListLedgersResponse;
import postingengine.v1.ListTransfersRequest;
import postingengine.v1.ListTransfersResponse;
import postingengine.v1.LockPeriodRequest;
import postingengine.v1.LockPeriodResponse;
import postingengine.v1.PostPaymentsRequest;
import postingengine.v1.PostPaymentsResponse;
import postingengine.v1.PostTransfersRequest;
import postingengine.v1.PostTransfersResponse;
import postingengine.v1.PostingServiceProto;
import postingengine.v1.ReadBookSettingsRequest;
import postingengine.v1.ReadBookSettingsResponse;
import postingengine.v1.ReadDaysRequest;
import postingengine.v1.ReadDaysResponse;
import postingengine.v1.ReportDayRequest;
import postingengine.v1.ReportDayResponse;
import postingengine.v1.SetChartRequest;
import postingengine.v1.SetChartResponse;
import postingengine.v1.StreamTransfersRequest;
import postingengine.v1.StreamTransfersResponse;
import postingengine.v1.SubscribeRequest;
import postingengine.v1.SubscribeResponse;
import postingengine.v1.UnlockPeriodRequest;
import postingengine.v1.UnlockPeriodResponse;
import postingengine.v1.UpdateAccountsRequest;
import postingengine.v1.UpdateAccountsResponse;

/** The RPCs that the client calls. They are described here, so that the build needs no gRPC plugin for protoc. */
final class Methods {
  static final MethodDescriptor<CreateAccountsRequest, CreateAccountsResponse> CREATE_ACCOUNTS =
      describe("CreateAccounts", CreateAccountsRequest.getDefaultInstance(), CreateAccountsResponse.getDefaultInstance());
  static final MethodDescriptor<UpdateAccountsRequest, UpdateAccountsResponse> UPDATE_ACCOUNTS =
      describe("UpdateAccounts", UpdateAccountsRequest.getDefaultInstance(), UpdateAccountsResponse.getDefaultInstance());
  static final MethodDescriptor<PostTransfersRequest, PostTransfersResponse> POST_TRANSFERS =
      describe("PostTransfers", PostTransfersRequest.getDefaultInstance(), PostTransfersResponse.getDefaultInstance());
  static final MethodDescriptor<StreamTransfersRequest, StreamTransfersResponse> STREAM_TRANSFERS =
      describe("StreamTransfers", StreamTransfersRequest.getDefaultInstance(), StreamTransfersResponse.getDefaultInstance())
          .toBuilder().setType(MethodType.BIDI_STREAMING).build();
  static final MethodDescriptor<PostPaymentsRequest, PostPaymentsResponse> POST_PAYMENTS =
      describe("PostPayments", PostPaymentsRequest.getDefaultInstance(), PostPaymentsResponse.getDefaultInstance());
  static final MethodDescriptor<GetPaymentRequest, GetPaymentResponse> GET_PAYMENT =
      describe("GetPayment", GetPaymentRequest.getDefaultInstance(), GetPaymentResponse.getDefaultInstance());
  static final MethodDescriptor<GetAccountsRequest, GetAccountsResponse> GET_ACCOUNTS =
      describe("GetAccounts", GetAccountsRequest.getDefaultInstance(), GetAccountsResponse.getDefaultInstance());
  static final MethodDescriptor<GetTransfersRequest, GetTransfersResponse> GET_TRANSFERS =
      describe("GetTransfers", GetTransfersRequest.getDefaultInstance(), GetTransfersResponse.getDefaultInstance());
  static final MethodDescriptor<AnnotateTransfersRequest, AnnotateTransfersResponse> ANNOTATE_TRANSFERS = describe(
      "AnnotateTransfers", AnnotateTransfersRequest.getDefaultInstance(), AnnotateTransfersResponse.getDefaultInstance());
  static final MethodDescriptor<GetTransferHistoryRequest, GetTransferHistoryResponse> GET_TRANSFER_HISTORY = describe(
      "GetTransferHistory", GetTransferHistoryRequest.getDefaultInstance(), GetTransferHistoryResponse.getDefaultInstance());
  static final MethodDescriptor<GetChainRequest, GetChainResponse> GET_CHAIN =
      describe("GetChain", GetChainRequest.getDefaultInstance(), GetChainResponse.getDefaultInstance());
  static final MethodDescriptor<GetTotalsRequest, GetTotalsResponse> GET_TOTALS =
      describe("GetTotals", GetTotalsRequest.getDefaultInstance(), GetTotalsResponse.getDefaultInstance());
  static final MethodDescriptor<ListEntriesRequest, ListEntriesResponse> LIST_ENTRIES =
      describe("ListEntries", ListEntriesRequest.getDefaultInstance(), ListEntriesResponse.getDefaultInstance());
  static final MethodDescriptor<ListTransfersRequest, ListTransfersResponse> LIST_TRANSFERS =
      describe("ListTransfers", ListTransfersRequest.getDefaultInstance(), ListTransfersResponse.getDefaultInstance());
  static final MethodDescriptor<ListAccountsRequest, ListAccountsResponse> LIST_ACCOUNTS =
      describe("ListAccounts", ListAccountsRequest.getDefaultInstance(), ListAccountsResponse.getDefaultInstance());
  static final MethodDescriptor<ListAccountChangesRequest, ListAccountChangesResponse> LIST_ACCOUNT_CHANGES = describe(
      "ListAccountChanges", ListAccountChangesRequest.getDefaultInstance(), ListAccountChangesResponse.getDefaultInstance());
  static final MethodDescriptor<ListLedgersRequest, ListLedgersResponse> LIST_LEDGERS =
      describe("ListLedgers", ListLedgersRequest.getDefaultInstance(), ListLedgersResponse.getDefaultInstance());
  static final MethodDescriptor<SubscribeRequest, SubscribeResponse> SUBSCRIBE =
      describe("Subscribe", SubscribeRequest.getDefaultInstance(), SubscribeResponse.getDefaultInstance());
  static final MethodDescriptor<GetBalanceAtRequest, GetBalanceAtResponse> GET_BALANCE_AT =
      describe("GetBalanceAt", GetBalanceAtRequest.getDefaultInstance(), GetBalanceAtResponse.getDefaultInstance());
  static final MethodDescriptor<KeepPlaceRequest, KeepPlaceResponse> KEEP_PLACE =
      describe("KeepPlace", KeepPlaceRequest.getDefaultInstance(), KeepPlaceResponse.getDefaultInstance());
  static final MethodDescriptor<ReadDaysRequest, ReadDaysResponse> READ_DAYS =
      describe("ReadDays", ReadDaysRequest.getDefaultInstance(), ReadDaysResponse.getDefaultInstance());
  static final MethodDescriptor<CloseDayRequest, CloseDayResponse> CLOSE_DAY =
      describe("CloseDay", CloseDayRequest.getDefaultInstance(), CloseDayResponse.getDefaultInstance());
  static final MethodDescriptor<ReportDayRequest, ReportDayResponse> REPORT_DAY =
      describe("ReportDay", ReportDayRequest.getDefaultInstance(), ReportDayResponse.getDefaultInstance());
  static final MethodDescriptor<ReadBookSettingsRequest, ReadBookSettingsResponse> READ_BOOK_SETTINGS = describe(
      "ReadBookSettings", ReadBookSettingsRequest.getDefaultInstance(), ReadBookSettingsResponse.getDefaultInstance());
  static final MethodDescriptor<SetChartRequest, SetChartResponse> SET_CHART = describe(
      "SetChart", SetChartRequest.getDefaultInstance(), SetChartResponse.getDefaultInstance());
  static final MethodDescriptor<LockPeriodRequest, LockPeriodResponse> LOCK_PERIOD = describe(
      "LockPeriod", LockPeriodRequest.getDefaultInstance(), LockPeriodResponse.getDefaultInstance());
  static final MethodDescriptor<UnlockPeriodRequest, UnlockPeriodResponse> UNLOCK_PERIOD = describe(
      "UnlockPeriod", UnlockPeriodRequest.getDefaultInstance(), UnlockPeriodResponse.getDefaultInstance());

  private Methods() {}

  private static <Q extends Message, R extends Message> MethodDescriptor<Q, R> describe(
      String name, Q request, R response) {
    boolean isPosting = PostingServiceProto.getDescriptor().getServices().get(0).findMethodByName(name) != null;
    String service = isPosting ? "postingengine.v1.PostingService" : "postingengine.v1.AdminService";
    return MethodDescriptor.newBuilder(ProtoUtils.marshaller(request), ProtoUtils.marshaller(response))
        .setFullMethodName(MethodDescriptor.generateFullMethodName(service, name))
        .setType(request instanceof SubscribeRequest ? MethodType.SERVER_STREAMING : MethodType.UNARY)
        .build();
  }
}

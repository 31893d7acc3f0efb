package postingengine;

import com.google.protobuf.ByteString;
import com.google.protobuf.Message;
import io.grpc.Deadline;
import io.grpc.MethodDescriptor;
import io.grpc.Status.Code;
import java.math.BigDecimal;
import java.time.Instant;
import java.time.LocalDate;
import java.util.List;
import java.util.Optional;
import java.util.UUID;
import java.util.function.Function;
import postingengine.v1.AccountAnswer;
import postingengine.v1.Basis;
import postingengine.v1.GetAccountsRequest;
import postingengine.v1.GetAccountsResponse;
import postingengine.v1.GetBalanceAtRequest;
import postingengine.v1.GetBalanceAtResponse;
import postingengine.v1.GetChainRequest;
import postingengine.v1.GetTotalsRequest;
import postingengine.v1.GetTotalsResponse;
import postingengine.v1.GetTransferHistoryRequest;
import postingengine.v1.GetTransfersRequest;
import postingengine.v1.GetTransfersResponse;
import postingengine.v1.GroupDay;
import postingengine.v1.ListAccountChangesRequest;
import postingengine.v1.ListAccountChangesResponse;
import postingengine.v1.ListAccountsRequest;
import postingengine.v1.ListAccountsResponse;
import postingengine.v1.ListEntriesRequest;
import postingengine.v1.ListEntriesResponse;
import postingengine.v1.ListTransfersRequest;
import postingengine.v1.ListTransfersResponse;
import postingengine.v1.ReadPoint;
import postingengine.v1.ReportDayRequest;
import postingengine.v1.TransferAnswer;

/** Implements the lookups, statements and searches of PostingClient. */
record Reads(Calls calls, LedgerCache ledgers, ReadConsistency consistency, Runnable unorderedListener) {
  /** A read of accounts or transfers by id, which fails unless the server has read or ruled out each record. */
  private record Lookup<Q extends Message, R, A>(MethodDescriptor<Q, R> method, Q request, int count,
      Function<R, List<A>> listResults, Function<A, com.google.rpc.Status> getFault) implements Calls.Exchange<Q, R, List<A>> {

    @Override
    public Q buildRequest(int attemptNumber) {
      return request;
    }

    @Override
    public List<A> readResponse(R response) throws Fault {
      List<A> results = listResults.apply(response);
      checkLookups(results.stream().map(getFault).toList(), count);
      return results;
    }
  }

  Calls.Exchange<GetAccountsRequest, GetAccountsResponse, List<AccountAnswer>> prepareAccounts(List<UUID> ids, boolean onlyBalances) {
    GetAccountsRequest.Builder request = GetAccountsRequest.newBuilder().setConsistency(consistency.encode())
        .setOnlyBalances(onlyBalances).setReturnPartialSuccess(onlyBalances && consistency == ReadConsistency.PARTIAL);
    ids.forEach(id -> request.addIds(Fields.id("ids", id)));
    return new Lookup<>(
        Methods.GET_ACCOUNTS, request.build(), ids.size(), GetAccountsResponse::getAccountsList, AccountAnswer::getFault);
  }

  /** The account may be null. */
  Calls.Exchange<GetTransfersRequest, GetTransfersResponse, List<TransferAnswer>> prepareTransfers(UUID account, List<UUID> ids) {
    GetTransfersRequest.Builder request = GetTransfersRequest.newBuilder().setConsistency(consistency.encode())
        .setAccount(account == null ? ByteString.EMPTY : Fields.id("account", account));
    ids.forEach(id -> request.addIds(Fields.id("ids", id)));
    return new Lookup<>(
        Methods.GET_TRANSFERS, request.build(), ids.size(), GetTransfersResponse::getTransfersList, TransferAnswer::getFault);
  }

  List<Optional<AccountState>> getAccounts(List<UUID> ids, Deadline deadline) {
    return calls.exchange(deadline, prepareAccounts(ids, false)).stream().map(lookup -> toAccount(lookup, deadline)).toList();
  }

  Optional<AccountBalance> getBalance(UUID account, Deadline deadline) {
    return toBalance(calls.exchange(deadline, prepareAccounts(List.of(account), true)).get(0), deadline);
  }

  List<Optional<StoredTransfer>> getTransfers(UUID account, List<UUID> ids, Deadline deadline) {
    return calls.exchange(deadline, prepareTransfers(account, ids)).stream().map(lookup -> toTransfer(lookup, deadline)).toList();
  }

  Optional<AccountState> toAccount(AccountAnswer lookup, Deadline deadline) {
    return lookup.hasState() ? Optional.of(decode(lookup, deadline)) : Optional.empty();
  }

  Optional<AccountBalance> toBalance(AccountAnswer lookup, Deadline deadline) {
    reportUnordered(lookup.getReadAt().getIsUnordered());
    Ledger ledger = ledgers.byNumber(lookup.getState().getAccount().getLedger(), false, deadline);
    return lookup.hasState() ? Optional.of(AccountBalance.decode(lookup, ledger)) : Optional.empty();
  }

  Optional<StoredTransfer> toTransfer(TransferAnswer lookup, Deadline deadline) {
    List<StoredTransfer> duplicates = decodeAll(lookup.getDuplicatesList(), deadline);
    return lookup.hasStored() ? Optional.of(decode(lookup.getStored(), duplicates, deadline)) : Optional.empty();
  }

  BigDecimal getBalanceAt(UUID account, Instant time, Basis basis, Deadline deadline) {
    GetBalanceAtRequest request = GetBalanceAtRequest.newBuilder().setAccount(Fields.id("account", account))
        .setTime(Fields.time("time", time)).setBasis(Fields.required("basis", basis)).setConsistency(consistency.encode()).build();
    GetBalanceAtResponse response = calls.read(deadline, attempt -> attempt.call(Methods.GET_BALANCE_AT, request));
    reportUnordered(response.getReadAt().getIsUnordered());
    return ledgers.byNumber(response.getLedger(), false, deadline).decode(response.getBalance().getBalance());
  }

  DayReport dayReport(LocalDate date, LocalDate knownAt, Deadline deadline) {
    ReportDayRequest request = ReportDayRequest.newBuilder().setDate(Fields.required("date", date).toString())
        .setKnownAt(Fields.required("known_at", knownAt).toString()).build();
    List<GroupDay> groups = calls.readReport(deadline, attempt -> attempt.call(Methods.REPORT_DAY, request)).getGroupsList();
    return DayReport.combine(groups, number -> ledgers.byNumber(number, false, deadline));
  }

  List<StoredTransfer> getChain(UUID id, Deadline deadline) {
    return getChain(id, false, deadline);
  }

  List<StoredTransfer> getChain(UUID id, boolean hiddenAsMissing, Deadline deadline) {
    GetChainRequest request = GetChainRequest.newBuilder().setId(Fields.id("id", id))
        .setHiddenAsMissing(hiddenAsMissing).setConsistency(consistency.encode()).build();
    return decodeAll(calls.read(deadline, attempt -> attempt.call(Methods.GET_CHAIN, request)).getLegsList(), deadline);
  }

  List<AnnotationRevision> annotationHistory(UUID transfer, Deadline deadline) {
    GetTransferHistoryRequest request =
        GetTransferHistoryRequest.newBuilder().setId(Fields.id("id", transfer)).setConsistency(consistency.encode()).build();
    return calls.read(deadline, attempt -> attempt.call(Methods.GET_TRANSFER_HISTORY, request))
        .getAnnotationChangesList().stream().map(AnnotationRevision::decode).toList();
  }

  Totals totals(TotalsQuery query, Deadline deadline) {
    return Totals.decode(readTotals(query.request.clone(), query.ledger, deadline));
  }

  FinancialReport financialReport(TotalsQuery query, Deadline deadline) {
    return FinancialReport.decode(readTotals(query.request.clone().setWithStatements(true), query.ledger, deadline));
  }

  List<Totals.MetadataTotal> totalsByMetadata(String key, TotalsQuery query, Deadline deadline) {
    GetTotalsRequest.Builder request = query.request.clone().setMetadataKey(Fields.name("metadata_key", key));
    return Totals.decodeMetadataValues(readTotals(request, query.ledger, deadline));
  }

  private GetTotalsResponse readTotals(GetTotalsRequest.Builder request, String ledger, Deadline deadline) {
    if (ledger != null) {
      request.setLedger(ledgers.byCode(ledger, deadline).number());
    }
    GetTotalsResponse response = calls.readReport(deadline, attempt -> attempt.call(Methods.GET_TOTALS, request.build()));
    reportUnordered(response.getIsUnordered());
    return response;
  }

  Function<String, ResultPage<AccountRevision>> accountHistory(UUID account, boolean newestFirst, int pageSize) {
    ListAccountChangesRequest.Builder request =
        ListAccountChangesRequest.newBuilder().setAccount(Fields.id("account", account)).setNewestFirst(newestFirst);
    request.setPageSize(pageSize).setConsistency(consistency.encode());
    return token -> {
      Deadline deadline = calls.newDeadline();
      ListAccountChangesResponse page = calls.read(
          deadline, attempt -> attempt.call(Methods.LIST_ACCOUNT_CHANGES, request.setPageToken(token).build()));
      List<AccountRevision> revisions = page.getChangesList().stream().map(change -> {
        int ledger = change.hasCreated() ? change.getCreated().getLedger() : change.getUpdate().getLedger();
        return AccountRevision.decode(change, ledgers.byNumber(ledger, false, deadline));
      }).toList();
      reportUnordered(page.getReadAt().getIsUnordered());
      return new ResultPage<>(revisions, page.getNextPageToken());
    };
  }

  Function<String, ResultPage<Entry>> statement(StatementQuery query) {
    ListEntriesRequest.Builder request = query.request.clone();
    boolean omitsZero = query.omitsZero;
    request.setConsistency(consistency.encode());
    return token -> {
      Deadline deadline = calls.newDeadline();
      ListEntriesResponse page =
          calls.read(deadline, attempt -> attempt.call(Methods.LIST_ENTRIES, request.setPageToken(token).build()));
      List<Entry> entries = page.getEntriesList().stream()
          .filter(entry -> !omitsZero || (entry.getAmount().getLow() | entry.getAmount().getHigh()) != 0)
          .map(entry -> Entry.decode(entry, ledgers.byNumber(entry.getLedger(), false, deadline)))
          .toList();
      reportUnordered(page.getReadAt().getIsUnordered());
      return new ResultPage<>(entries, page.getNextPageToken());
    };
  }

  Function<String, ResultPage<StoredTransfer>> findTransfers(TransferQuery query) {
    ListTransfersRequest.Builder request = query.request.clone();
    if (query.ledger != null) {
      Ledger ledger = ledgers.byCode(query.ledger, calls.newDeadline());
      request.setLedger(ledger.number());
      Optional.ofNullable(query.amountMin).ifPresent(min -> request.setAmountMin(ledger.encode("amount_min", min)));
      Optional.ofNullable(query.amountMax).ifPresent(max -> request.setAmountMax(ledger.encode("amount_max", max)));
    } else if (query.amountMin != null || query.amountMax != null) {
      throw Fields.invalid("ledger", "is required in a search by amount, because it gives the decimal places", null);
    }
    request.setConsistency(consistency.encode());
    return token -> {
      Deadline deadline = calls.newDeadline();
      ListTransfersResponse page =
          calls.read(deadline, attempt -> attempt.call(Methods.LIST_TRANSFERS, request.setPageToken(token).build()));
      reportUnordered(page.getReadAtList().stream().anyMatch(ReadPoint::getIsUnordered));
      return new ResultPage<>(decodeAll(page.getTransfersList(), deadline), page.getNextPageToken());
    };
  }

  Function<String, ResultPage<AccountState>> findAccounts(AccountQuery query) {
    ListAccountsRequest.Builder request = query.request.clone();
    if (query.ledger != null) {
      Ledger ledger = ledgers.byCode(query.ledger, calls.newDeadline());
      request.setLedger(ledger.number());
      Optional.ofNullable(query.balanceMin).ifPresent(min -> request.setBalanceMin(ledger.encodeBalance("balance_min", min)));
      Optional.ofNullable(query.balanceMax).ifPresent(max -> request.setBalanceMax(ledger.encodeBalance("balance_max", max)));
    } else if (query.balanceMin != null || query.balanceMax != null) {
      throw Fields.invalid("ledger", "is required in a search by balance, because it gives the decimal places", null);
    }
    boolean filtersByState =
        request.getStatusesCount() > 0 || request.getOverdrawn() || request.hasBalanceMin() || request.hasBalanceMax();
    request.setConsistency(consistency.encode());
    return token -> {
      Deadline deadline = calls.newDeadline();
      ListAccountsResponse page = calls.read(deadline, attempt -> {
        ListAccountsResponse response = attempt.call(Methods.LIST_ACCOUNTS, request.setPageToken(token).build());
        for (AccountAnswer lookup : response.getAccountsList()) {
          if (!lookup.hasState()) {
            throw Fault.ofStatus(lookup.getFault());
          }
        }
        return response;
      });
      if (filtersByState && !page.getIsFilteredByState()) {
        String message = "a node cannot filter a split account by status or balance: connect to a router";
        throw Fault.ofUnsupportedRequest("OPTION_IGNORED", message).toException(List.of());
      }
      List<AccountState> accounts = page.getAccountsList().stream().map(lookup -> decode(lookup, deadline)).toList();
      return new ResultPage<>(accounts, page.getNextPageToken());
    };
  }

  /** Fails unless the server read or ruled out each record. The status of a record that was read is OK. */
  private static void checkLookups(List<com.google.rpc.Status> statuses, int count) throws Fault {
    if (statuses.size() != count) {
      throw Fault.ofMalformedResponse("does not have one result per id");
    }
    for (com.google.rpc.Status status : statuses) {
      if (status.getCode() != Code.OK.value() && status.getCode() != Code.NOT_FOUND.value()) {
        throw Fault.ofStatus(status);
      }
    }
  }

  private void reportUnordered(boolean isUnordered) {
    if (isUnordered && unorderedListener != null) {
      unorderedListener.run();
    }
  }

  private AccountState decode(AccountAnswer lookup, Deadline deadline) {
    reportUnordered(lookup.getReadAt().getIsUnordered());
    int ledger = lookup.getState().getAccount().getLedger();
    return AccountState.decode(lookup.getState(), ledgers.byNumber(ledger, false, deadline));
  }

  private StoredTransfer decode(
      postingengine.v1.StoredTransfer stored, List<StoredTransfer> duplicates, Deadline deadline) {
    boolean isRefusal = !Outcomes.tookEffect(stored.getOutcomeValue());
    Ledger ledger = ledgers.byNumber(stored.getTransfer().getLedger(), isRefusal, deadline);
    return StoredTransfer.decode(stored, ledger, duplicates);
  }

  private List<StoredTransfer> decodeAll(List<postingengine.v1.StoredTransfer> transfers, Deadline deadline) {
    return transfers.stream().map(stored -> decode(stored, List.of(), deadline)).toList();
  }
}

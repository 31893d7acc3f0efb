package postingengine;

import io.grpc.Deadline;
import io.grpc.Status.Code;
import java.util.List;
import java.util.Optional;
import java.util.UUID;
import java.util.stream.Stream;
import postingengine.Pages.Page;
import postingengine.v1.AccountAnswer;
import postingengine.v1.GetAccountsRequest;
import postingengine.v1.GetChainRequest;
import postingengine.v1.GetTotalsRequest;
import postingengine.v1.GetTotalsResponse;
import postingengine.v1.GetTransfersRequest;
import postingengine.v1.ListAccountChangesRequest;
import postingengine.v1.ListAccountChangesResponse;
import postingengine.v1.ListAccountsRequest;
import postingengine.v1.ListAccountsResponse;
import postingengine.v1.ListEntriesRequest;
import postingengine.v1.ListEntriesResponse;
import postingengine.v1.ListTransfersRequest;
import postingengine.v1.ListTransfersResponse;
import postingengine.v1.TransferAnswer;

/** Implements the lookups, statements and searches of PostingClient. */
record Reads(Routers routers, LedgerCache ledgers) {
  List<Optional<AccountState>> getAccounts(List<UUID> ids, Deadline deadline) {
    GetAccountsRequest.Builder request = GetAccountsRequest.newBuilder();
    ids.forEach(id -> request.addIds(Fields.id("ids", id)));
    List<AccountAnswer> lookups = routers.read(deadline, attempt -> {
      List<AccountAnswer> response = attempt.call(Methods.GET_ACCOUNTS, request.build()).getAccountsList();
      checkLookups(response.stream().map(AccountAnswer::getFault).toList(), ids.size());
      return response;
    });
    return lookups.stream()
        .map(lookup -> Optional.of(lookup).filter(AccountAnswer::hasState).map(state -> decode(state, deadline)))
        .toList();
  }

  List<Optional<StoredTransfer>> getTransfers(List<UUID> ids, Deadline deadline) {
    return getTransfers(GetTransfersRequest.newBuilder(), ids, deadline);
  }

  List<Optional<StoredTransfer>> getTransfersNear(UUID account, List<UUID> ids, Deadline deadline) {
    return getTransfers(GetTransfersRequest.newBuilder().setAccount(Fields.id("account", account)), ids, deadline);
  }

  private List<Optional<StoredTransfer>> getTransfers(
      GetTransfersRequest.Builder request, List<UUID> ids, Deadline deadline) {
    ids.forEach(id -> request.addIds(Fields.id("ids", id)));
    List<TransferAnswer> lookups = routers.read(deadline, attempt -> {
      List<TransferAnswer> response = attempt.call(Methods.GET_TRANSFERS, request.build()).getTransfersList();
      checkLookups(response.stream().map(TransferAnswer::getFault).toList(), ids.size());
      return response;
    });
    return lookups.stream()
        .map(lookup -> Optional.of(lookup).filter(TransferAnswer::hasStored).map(stored ->
            decode(stored.getStored(), decodeAll(stored.getDuplicatesList(), deadline), deadline)))
        .toList();
  }

  List<StoredTransfer> getChain(UUID id, Deadline deadline) {
    GetChainRequest request = GetChainRequest.newBuilder().setId(Fields.id("id", id)).build();
    return decodeAll(routers.read(deadline, attempt -> attempt.call(Methods.GET_CHAIN, request)).getLegsList(), deadline);
  }

  Totals totals(TotalsQuery query, Deadline deadline) {
    GetTotalsRequest.Builder request = query.request.clone();
    if (query.ledger != null) {
      request.setLedger(ledgers.byCode(query.ledger, deadline).number());
    }
    GetTotalsResponse response = routers.readReport(deadline, attempt -> attempt.call(Methods.GET_TOTALS, request.build()));
    Fault.requireApplied("byCode", request.getByCode(), response.getKnowsLines());
    return Totals.decode(response);
  }

  Stream<AccountRevision> accountHistory(UUID account, boolean newestFirst) {
    ListAccountChangesRequest.Builder request =
        ListAccountChangesRequest.newBuilder().setAccount(Fields.id("account", account)).setNewestFirst(newestFirst);
    return Pages.stream(token -> {
      Deadline deadline = routers.newDeadline();
      ListAccountChangesResponse page = routers.read(
          deadline, attempt -> attempt.call(Methods.LIST_ACCOUNT_CHANGES, request.setPageToken(token).build()));
      List<AccountRevision> revisions = page.getChangesList().stream().map(change -> {
        int ledger = change.hasCreated() ? change.getCreated().getLedger() : change.getUpdate().getLedger();
        return AccountRevision.decode(change, ledgers.byNumber(ledger, false, deadline));
      }).toList();
      return new Page<>(revisions, page.getNextPageToken());
    });
  }

  Stream<Entry> statement(StatementQuery query) {
    ListEntriesRequest.Builder request = query.request.clone();
    return Pages.stream(token -> {
      Deadline deadline = routers.newDeadline();
      ListEntriesResponse page =
          routers.read(deadline, attempt -> attempt.call(Methods.LIST_ENTRIES, request.setPageToken(token).build()));
      Fault.requireApplied("newestFirst", request.getNewestFirst(), page.getIsNewestFirst());
      List<Entry> entries = page.getEntriesList().stream()
          .map(entry -> Entry.decode(entry, ledgers.byNumber(entry.getLedger(), false, deadline)))
          .toList();
      return new Page<>(entries, page.getNextPageToken());
    });
  }

  Stream<StoredTransfer> findTransfers(TransferQuery query) {
    ListTransfersRequest.Builder request = query.request.clone();
    if (query.ledger != null) {
      Ledger ledger = ledgers.byCode(query.ledger, routers.newDeadline());
      request.setLedger(ledger.number());
      Optional.ofNullable(query.amountMin).ifPresent(min -> request.setAmountMin(ledger.encode("amount_min", min)));
      Optional.ofNullable(query.amountMax).ifPresent(max -> request.setAmountMax(ledger.encode("amount_max", max)));
    } else if (query.amountMin != null || query.amountMax != null) {
      throw Fields.invalid("ledger", "is required in a search by amount, because it gives the decimal places", null);
    }
    return Pages.stream(token -> {
      Deadline deadline = routers.newDeadline();
      ListTransfersResponse page =
          routers.read(deadline, attempt -> attempt.call(Methods.LIST_TRANSFERS, request.setPageToken(token).build()));
      Fault.requireApplied("onlyRefusals", request.getOnlyRefusals(), page.getHasOnlyRefusals());
      return new Page<>(decodeAll(page.getTransfersList(), deadline), page.getNextPageToken());
    });
  }

  Stream<AccountState> findAccounts(AccountQuery query) {
    ListAccountsRequest.Builder request = query.request.clone();
    if (query.ledger != null) {
      Ledger ledger = ledgers.byCode(query.ledger, routers.newDeadline());
      request.setLedger(ledger.number());
      Optional.ofNullable(query.balanceMin).ifPresent(min -> request.setBalanceMin(ledger.encodeBalance("balance_min", min)));
      Optional.ofNullable(query.balanceMax).ifPresent(max -> request.setBalanceMax(ledger.encodeBalance("balance_max", max)));
    } else if (query.balanceMin != null || query.balanceMax != null) {
      throw Fields.invalid("ledger", "is required in a search by balance, because it gives the decimal places", null);
    }
    boolean filtersByState =
        request.getStatusesCount() > 0 || request.getOverdrawn() || request.hasBalanceMin() || request.hasBalanceMax();
    return Pages.stream(token -> {
      Deadline deadline = routers.newDeadline();
      ListAccountsResponse page = routers.read(deadline, attempt -> {
        ListAccountsResponse response = attempt.call(Methods.LIST_ACCOUNTS, request.setPageToken(token).build());
        for (AccountAnswer lookup : response.getAccountsList()) {
          if (!lookup.hasState()) {
            throw Fault.ofStatus(lookup.getFault());
          }
        }
        return response;
      });
      Fault.requireApplied("the filters by status and balance", filtersByState, page.getIsFilteredByState());
      List<AccountState> accounts = page.getAccountsList().stream().map(lookup -> decode(lookup, deadline)).toList();
      return new Page<>(accounts, page.getNextPageToken());
    });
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

  private AccountState decode(AccountAnswer lookup, Deadline deadline) {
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

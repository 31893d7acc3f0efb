package postingengine;

import java.util.List;
import postingengine.v1.AccountResult;
import postingengine.v1.CreateAccountsResponse;
import postingengine.v1.GetBalanceAtResponse;
import postingengine.v1.GetTotalsResponse;
import postingengine.v1.ListAccountsRequest;
import postingengine.v1.ListAccountsResponse;
import postingengine.v1.ListEntriesRequest;
import postingengine.v1.ListEntriesResponse;
import postingengine.v1.ListTransfersRequest;
import postingengine.v1.ListTransfersResponse;
import postingengine.v1.SubscribeRequest;
import postingengine.v1.SubscribeResponse;
import postingengine.v1.UpdateAccountsResponse;

/** Refuses a server before release 0.4.0, because such a server ignores the fields that it does not know. */
final class ServerRelease {
  private ServerRelease() {}

  /** Fails if a response shows that the server is too old. */
  static void requireSupported(Object request, Object response) throws Fault {
    if (isTooOld(request, response)) {
      throw Fault.ofUnsupportedRequest("SERVER_TOO_OLD", "the server runs a release before 0.4.0, and may have applied this "
          + "request without its newer fields: upgrade the servers, and then check any account that the request has changed");
    }
  }

  private static boolean isTooOld(Object request, Object response) {
    if (response instanceof CreateAccountsResponse created) {
      return hasOldResult(created.getResultsList());
    } else if (response instanceof UpdateAccountsResponse updated) {
      return hasOldResult(updated.getResultsList());
    } else if (response instanceof GetTotalsResponse totals) {
      return !totals.getKnowsBooks();
    } else if (response instanceof GetBalanceAtResponse balance) {
      return balance.getLedger() == 0;
    } else if (request instanceof ListEntriesRequest query && response instanceof ListEntriesResponse page) {
      return query.getNewestFirst() && !page.getIsNewestFirst();
    } else if (request instanceof SubscribeRequest query && response instanceof SubscribeResponse batch) {
      return query.getEntries() && !batch.getEntries() || query.getOwnersCount() > 0 && !batch.getIsFilteredByOwner();
    } else if (request instanceof ListAccountsRequest query && response instanceof ListAccountsResponse page) {
      return query.getOwnersCount() > 0 && page.getAccountsList().stream()
          .anyMatch(lookup -> lookup.hasState() && lookup.getState().getAccount().getOwner().isEmpty());
    } else if (request instanceof ListTransfersRequest query && response instanceof ListTransfersResponse page) {
      return query.getOnlyRefusals() && !page.getHasOnlyRefusals()
          || (query.getFlagsCount() > 0 || !query.getCaller().isEmpty()) && !page.getIsAuditSearch()
          || query.getOwnersCount() > 0 && !page.getIsFilteredByOwner()
          || query.getAnnotationsCount() > 0
              && page.getTransfersList().stream().anyMatch(stored -> stored.getAnnotationsCount() == 0);
    }
    return false;
  }

  private static boolean hasOldResult(List<AccountResult> results) {
    return results.stream().anyMatch(result -> result.getOutcomeValue() != 0 && !result.getKnowsOwners());
  }
}

package postingengine;

import static postingengine.v1.TransferFlag.TRANSFER_FLAG_LINKED;

import io.grpc.Deadline;
import java.util.ArrayList;
import java.util.Comparator;
import java.util.List;
import java.util.Objects;
import java.util.stream.IntStream;
import postingengine.WriteCall.Response;
import postingengine.v1.AccountResult;
import postingengine.v1.AccountUpdate;
import postingengine.v1.CreateAccountsRequest;
import postingengine.v1.CreateAccountsResponse;
import postingengine.v1.Outcome;
import postingengine.v1.Payment;
import postingengine.v1.PaymentResult;
import postingengine.v1.PostPaymentsRequest;
import postingengine.v1.PostPaymentsResponse;
import postingengine.v1.PostTransfersRequest;
import postingengine.v1.PostTransfersResponse;
import postingengine.v1.UpdateAccountsRequest;
import postingengine.v1.UpdateAccountsResponse;

/** Implements the calls of PostingClient that create or update accounts and post transfers or payments. */
record Writes(Calls calls, LedgerCache ledgers) {
  List<Result> createAccounts(List<Account> accounts, Deadline deadline) {
    checkSize("accounts", accounts, PostingClient.BATCH_ITEMS_MAX);
    WriteCall<postingengine.v1.Account, CreateAccountsRequest, CreateAccountsResponse> call = new WriteCall<>(
        Methods.CREATE_ACCOUNTS,
        (requests, number) -> CreateAccountsRequest.newBuilder().addAllAccounts(requests).setAttempt(number).build(),
        response -> toResponses(response.getResultsList()));
    int index = 0;
    for (Account account : accounts) {
      try {
        Ledger ledger = ledgers.byCode(account.ledger(), deadline);
        call.add(account.id(), account.encode(ledger), ledger, index);
      } catch (InvalidRequestException error) {
        throw error.atItem(index);
      }
      index++;
    }
    return calls.exchange(deadline, call);
  }

  Result updateAccount(AccountState state, AccountChange change, Deadline deadline) {
    Ledger ledger = ledgers.byCode(state.account().ledger(), deadline);
    AccountUpdate update = change.encode(state, ledger);
    WriteCall<AccountUpdate, UpdateAccountsRequest, UpdateAccountsResponse> call = new WriteCall<>(
        Methods.UPDATE_ACCOUNTS,
        (updates, number) -> UpdateAccountsRequest.newBuilder().addAllUpdates(updates).setAttempt(number).build(),
        response -> toResponses(response.getResultsList()));
    call.add(change.id, update, ledger, 0);
    return requireSuccess(calls.exchange(deadline, call)).get(0);
  }

  List<Result> postBatch(List<Transfer> transfers, boolean strictOrder, Deadline deadline) {
    return calls.exchange(deadline, prepareBatch(transfers, strictOrder, deadline));
  }

  Calls.Exchange<PostTransfersRequest, PostTransfersResponse, List<Result>> prepareBatch(
      List<Transfer> transfers, boolean strictOrder, Deadline deadline) {
    checkSize("transfers", transfers, PostingClient.BATCH_ITEMS_MAX);
    int last = transfers.size() - 1;
    if (transfers.get(last).flags().contains(TRANSFER_FLAG_LINKED)) {
      throw Fields.invalid("flags", "must not link the last transfer: pass all legs to postChain", "LINKED")
          .atItem(last);
    }
    WriteCall<postingengine.v1.Transfer, PostTransfersRequest, PostTransfersResponse> call = new WriteCall<>(
        Methods.POST_TRANSFERS,
        (requests, number) -> PostTransfersRequest.newBuilder().addAllTransfers(requests).setAttempt(number)
            .setWithBalances(transfers.stream().anyMatch(transfer -> transfer.wantsBalances)).setStrictOrder(strictOrder).build(),
        response -> response.getResultsList().stream()
            .map(row -> new Response(row.getOutcomeValue(), row.getReplayed(), row.getTimestamp(), row.getFault(), row))
            .toList());
    int index = 0;
    int chain = 0;
    for (Transfer transfer : transfers) {
      try {
        Ledger ledger = ledgers.byCode(transfer.ledger(), deadline);
        call.add(transfer.id(), transfer.encode(ledger), ledger, chain);
      } catch (InvalidRequestException error) {
        throw error.atItem(index);
      }
      index++;
      if (!transfer.flags().contains(TRANSFER_FLAG_LINKED)) {
        chain = index;
      }
    }
    return call;
  }

  List<Result> postChain(List<Transfer> legs, Deadline deadline) {
    return requireSuccess(postBatch(link(legs), false, deadline));
  }

  List<PaymentResponse> postPayments(List<Payment> payments, List<PaymentOption> options, Deadline deadline) {
    checkSize("payments", payments, PostingClient.PAYMENTS_MAX);
    boolean isDryRun = options.contains(PaymentOption.DRY_RUN);
    WriteCall<Payment, PostPaymentsRequest, PostPaymentsResponse> call = new WriteCall<>(
        Methods.POST_PAYMENTS,
        (requests, number) -> PostPaymentsRequest.newBuilder().addAllPayments(requests).setAttempt(number)
            .setDryRun(isDryRun).setWithBalances(options.contains(PaymentOption.WITH_BALANCES)).build(),
        response -> response.getResultsList().stream()
            .map(row -> new Response(row.getOutcomeValue(), row.getReplayed(), 0, row.getFault(), row)).toList());
    call.setDryRun(isDryRun);
    int index = 0;
    for (Payment payment : payments) {
      try {
        call.add(Ids.parse(Fields.required("payments", payment).getId()), payment, null, index);
      } catch (InvalidRequestException error) {
        throw error.atItem(index);
      }
      index++;
    }
    List<Result> results = calls.exchange(deadline, call);
    return IntStream.range(0, results.size())
        .mapToObj(item -> new PaymentResponse((PaymentResult) call.getMessage(item), results.get(item).error())).toList();
  }

  static List<Transfer> link(List<Transfer> legs) {
    List<Transfer> linked = new ArrayList<>(legs);
    for (int index = 0; index < linked.size() - 1; index++) {
      linked.set(index, linked.get(index).withFlag(TRANSFER_FLAG_LINKED));
    }
    return linked;
  }

  /** Returns the results of one request or chain if it took effect, and otherwise throws the cause of its failure. */
  static List<Result> requireSuccess(List<Result> results) {
    PostingException cause = results.stream()
        .map(Result::error)
        .filter(Objects::nonNull)
        .max(Comparator.comparingInt(Writes::severity))
        .orElse(null);
    if (cause == null) {
      return results;
    } else if (cause instanceof OutcomeUnknownException unknown) {
      throw new OutcomeUnknownException(unknown.fault, results.stream().map(Result::id).toList());
    } else if (cause instanceof OutcomeException rejection) {
      rejection.setResults(results);
    }
    throw cause;
  }

  /** Ranks the errors of a chain's legs, so that the chain reports the cause and not a consequence. */
  private static int severity(PostingException error) {
    if (error instanceof OutcomeException rejection && rejection.outcome() == Outcome.OUTCOME_CHAIN_FAILED) {
      return 0;
    } else if (error instanceof OutcomeUnknownException) {
      return 3;
    }
    return error.field().isEmpty() ? 1 : 2;
  }

  private static List<Response> toResponses(List<AccountResult> results) {
    return results.stream().map(row -> new Response(
        row.getOutcomeValue(), row.getReplayed(), row.getTimestamp(), row.getFault(), row)).toList();
  }

  private static void checkSize(String field, List<?> items, int countMax) {
    if (items.isEmpty() || items.size() > countMax) {
      throw Fields.invalid(field, "must have 1 to " + countMax + " items", items.size());
    }
  }
}

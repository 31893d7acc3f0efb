package postingengine;

import static java.util.concurrent.TimeUnit.SECONDS;

import io.grpc.Deadline;
import java.util.ArrayList;
import java.util.List;
import java.util.Optional;
import java.util.function.Predicate;
import postingengine.v1.ListLedgersRequest;
import postingengine.v1.ListLedgersResponse;

/** Resolves ledgers. The cached list expires, because a ledger can be renamed and another can then take its code. */
final class LedgerCache {
  private static final long AGE_S_MAX = 10;
  /** Timeout for replacing an expired list. It leaves time to try a second router. */
  private static final long REFRESH_S_MAX = 6;

  private final Calls calls;
  private final State state;

  /** The part that the views of a client share. */
  private static final class State {
    volatile List<Ledger> ledgers = List.of();
    volatile Deadline expiry = Deadline.after(0, SECONDS);
  }

  /** Uses the same list as another cache, unless that cache is null. */
  LedgerCache(Calls calls, LedgerCache other) {
    this.calls = calls;
    state = other == null ? new State() : other.state;
  }

  List<Ledger> readAll(Deadline deadline) {
    return calls.read(deadline, this::refresh);
  }

  /** Resolves the ledger of a request. */
  Ledger byCode(String code, Deadline deadline) {
    Predicate<Ledger> hasCode = ledger -> ledger.code().equals(code);
    return find(cached(deadline), hasCode).or(() -> find(readAll(deadline), hasCode)).orElseThrow(() ->
        Fields.invalid("ledger", "must be one of " + state.ledgers.stream().map(Ledger::code).toList(), code));
  }

  /**
   * Resolves the ledger of a record in a response.
   *
   * <p>A refused request can name a ledger that does not exist, and then gets a ledger without a code. For other
   * records the lookup is retried until the router knows the ledger, because a guessed scale would misstate amounts.
   */
  Ledger byNumber(int number, boolean isRefusal, Deadline deadline) {
    Ledger none = new Ledger(number, "", 0);
    Predicate<Ledger> hasNumber = ledger -> ledger.number() == number;
    return number == 0 ? none : find(cached(deadline), hasNumber).orElseGet(() -> calls.read(deadline, attempt -> {
      Optional<Ledger> ledger = find(refresh(attempt), hasNumber);
      if (ledger.isEmpty() && !isRefusal) {
        throw Fault.ofMalformedResponse("does not list ledger " + number);
      }
      return ledger.orElse(none);
    }));
  }

  /**
   * Returns the cached list, and first reads it again if it has expired. If that read fails, the list stays in use for
   * another period, so that the request or event stream reports or survives the outage as usual.
   */
  private List<Ledger> cached(Deadline deadline) {
    if (!state.ledgers.isEmpty() && state.expiry.isExpired()) {
      try {
        calls.retry(deadline.minimum(Deadline.after(REFRESH_S_MAX, SECONDS)), this::refresh);
      } catch (Fault unavailable) {
        state.expiry = Deadline.after(AGE_S_MAX, SECONDS);
      }
    }
    return state.ledgers;
  }

  private List<Ledger> refresh(Attempt attempt) throws Fault {
    List<Ledger> read = new ArrayList<>();
    String token = "";
    do {
      ListLedgersResponse page =
          attempt.call(Methods.LIST_LEDGERS, ListLedgersRequest.newBuilder().setPageToken(token).build());
      page.getLedgersList().forEach(row -> read.add(new Ledger(row.getLedger(), row.getCode(), row.getScale())));
      token = page.getNextPageToken();
    } while (!token.isEmpty());
    state.ledgers = List.copyOf(read);
    state.expiry = Deadline.after(AGE_S_MAX, SECONDS);
    return state.ledgers;
  }

  private static Optional<Ledger> find(List<Ledger> ledgers, Predicate<Ledger> matches) {
    return ledgers.stream().filter(matches).findFirst();
  }
}

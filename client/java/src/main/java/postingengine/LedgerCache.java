package postingengine;

import io.grpc.Deadline;
import java.util.ArrayList;
import java.util.List;
import java.util.Optional;
import java.util.function.Predicate;
import postingengine.v1.ListLedgersRequest;
import postingengine.v1.ListLedgersResponse;

/** Resolves ledgers. A ledger's code and scale never change, so the list is read again only for an unknown ledger. */
final class LedgerCache {
  private final Routers routers;
  private volatile List<Ledger> ledgers = List.of();

  LedgerCache(Routers routers) {
    this.routers = routers;
  }

  List<Ledger> readAll(Deadline deadline) {
    return routers.read(deadline, this::refresh);
  }

  /** Resolves the ledger of a request. */
  Ledger byCode(String code, Deadline deadline) {
    Predicate<Ledger> hasCode = ledger -> ledger.code().equals(code);
    return find(ledgers, hasCode).or(() -> find(readAll(deadline), hasCode)).orElseThrow(() ->
        Fields.invalid("ledger", "must be one of " + ledgers.stream().map(Ledger::code).toList(), code));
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
    return number == 0 ? none : find(ledgers, hasNumber).orElseGet(() -> routers.read(deadline, attempt -> {
      Optional<Ledger> ledger = find(refresh(attempt), hasNumber);
      if (ledger.isEmpty() && !isRefusal) {
        throw Fault.ofMalformedResponse("does not list ledger " + number);
      }
      return ledger.orElse(none);
    }));
  }

  private List<Ledger> refresh(Routers.Attempt attempt) throws Fault {
    List<Ledger> read = new ArrayList<>();
    String token = "";
    do {
      ListLedgersResponse page =
          attempt.call(Methods.LIST_LEDGERS, ListLedgersRequest.newBuilder().setPageToken(token).build());
      page.getLedgersList().forEach(row -> read.add(new Ledger(row.getLedger(), row.getCode(), row.getScale())));
      token = page.getNextPageToken();
    } while (!token.isEmpty());
    return ledgers = List.copyOf(read);
  }

  private static Optional<Ledger> find(List<Ledger> ledgers, Predicate<Ledger> matches) {
    return ledgers.stream().filter(matches).findFirst();
  }
}

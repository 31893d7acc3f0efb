package postingengine;

import java.time.Instant;
import java.util.UUID;
import postingengine.v1.Basis;
import postingengine.v1.ListEntriesRequest;

/** Selects the entries of a statement. Each method changes the query and returns it. */
public final class StatementQuery {
  final ListEntriesRequest.Builder request = ListEntriesRequest.newBuilder();
  boolean omitsZero;

  /** Selects all entries of an account. */
  public StatementQuery(UUID account) {
    request.setAccount(Fields.id("account", account));
  }

  /** Sets the start of the period, inclusive. */
  public StatementQuery from(Instant time) {
    request.setFromTime(Fields.time("from_time", time));
    return this;
  }

  /** Sets the end of the period, exclusive. */
  public StatementQuery to(Instant time) {
    request.setToTime(Fields.time("to_time", time));
    return this;
  }

  /** Orders and selects the entries by value date instead of booking time. */
  public StatementQuery byValueDate() {
    request.setBasis(Basis.BASIS_VALUE);
    return this;
  }

  /** Returns the newest entries first. Each entry keeps its running balance. */
  public StatementQuery newestFirst() {
    request.setNewestFirst(true);
    return this;
  }

  /** Leaves out the legs that moved nothing. */
  public StatementQuery omitZero() {
    omitsZero = true;
    return this;
  }

  /** Sets the number of entries per request. The default is 1000. */
  public StatementQuery pageSize(int size) {
    request.setPageSize(size);
    return this;
  }
}

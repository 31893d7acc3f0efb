package postingengine;

import java.time.Instant;
import postingengine.v1.Basis;
import postingengine.v1.GetTotalsRequest;

/** Selects the accounts and the time of totals. Each method changes the query and returns it. */
public final class TotalsQuery {
  final GetTotalsRequest.Builder request = GetTotalsRequest.newBuilder();
  String ledger;

  /** Selects the accounts with this name, or with this prefix if it ends in an asterisk. Case and accents matter. */
  public TotalsQuery name(String name) {
    request.setName(Fields.text("name", name));
    return this;
  }

  /** Adds an owner that the accounts may have. */
  public TotalsQuery owner(String owner) {
    request.addOwners(Fields.name("owners", owner));
    return this;
  }

  /** Adds a code that the accounts may have. */
  public TotalsQuery code(int code) {
    request.addCodes(Fields.code(code));
    return this;
  }

  /** Selects the accounts in the ledger with this code. */
  public TotalsQuery ledger(String code) {
    ledger = Fields.required("ledger", code);
    return this;
  }

  /** Sets the time of the totals, inclusive. The default is now. */
  public TotalsQuery at(Instant time) {
    if (Instant.EPOCH.equals(time)) {
      throw Fields.invalid("time", "must be after the start of 1970, because the engine reads 0 as now", time);
    }
    request.setTime(Fields.time("time", time));
    return this;
  }

  /** Starts a period, inclusive. Earlier entries form the opening balance. */
  public TotalsQuery from(Instant time) {
    request.setFromTime(Fields.time("from_time", time));
    return this;
  }

  /** Also returns a total per account code. Without filters, that is the trial balance. */
  public TotalsQuery byCode() {
    request.setByCode(true);
    return this;
  }

  /** Selects a month ("2026-11"), quarter ("2026-Q4") or year ("2026") by the business calendar, in place of both times. */
  public TotalsQuery period(String period) {
    request.setPeriod(Fields.text("period", period));
    return this;
  }

  /** Compares the times with value dates instead of booking times. */
  public TotalsQuery byValueDate() {
    request.setBasis(Basis.BASIS_VALUE);
    return this;
  }
}

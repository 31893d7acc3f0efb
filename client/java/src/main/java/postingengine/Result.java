package postingengine;

import java.math.BigDecimal;
import java.time.Instant;
import java.util.List;
import java.util.UUID;
import postingengine.v1.Outcome;
import postingengine.v1.TransferBalances;
import postingengine.v1.TransferResult;

/**
 * The result of one transfer, or of creating one account.
 *
 * @param id the id of the request
 * @param outcome the permanent outcome, or OUTCOME_UNSPECIFIED if the request has none yet
 * @param replayed whether an earlier, identical request produced the outcome, so that nothing was applied again. The
 *     earlier request can be an attempt of the same call whose response was lost.
 * @param bookedAt the booking time, or null if there is none
 * @param error the reason that the request did not take effect or has an unknown outcome, or null after a success
 * @param moved the amount that a transfer moved, reserved or released, zero for a refusal, or null if the engine did
 *     not report it
 * @param debitBalance the debit account's posted balance right after a successful transfer, or null without
 *     {@link Transfer#withBalances}. A retry returns the same balance.
 * @param creditBalance the same for the credit account
 * @param balancesError the reason that requested balances are missing, or null. It says nothing about the outcome.
 */
public record Result(
    UUID id,
    Outcome outcome,
    boolean replayed,
    Instant bookedAt,
    PostingException error,
    BigDecimal moved,
    BigDecimal debitBalance,
    BigDecimal creditBalance,
    PostingException balancesError) {

  /** Creates a result without amounts. */
  public Result(UUID id, Outcome outcome, boolean replayed, Instant bookedAt, PostingException error) {
    this(id, outcome, replayed, bookedAt, error, null, null, null, null);
  }

  /** Returns whether the request is known to have taken effect. */
  public boolean tookEffect() {
    return error == null;
  }

  /** Returns this result if the request took effect, and throws its error otherwise. */
  public Result orThrow() {
    if (error != null) {
      throw error;
    }
    return this;
  }

  Result withAmounts(TransferResult response, Ledger ledger) {
    TransferBalances balances = response.getBalances();
    return new Result(id, outcome, replayed, bookedAt, error,
        response.hasMoved() ? ledger.decode(response.getMoved()) : null,
        balances.hasDebitBalance() ? ledger.decode(balances.getDebitBalance()) : null,
        balances.hasCreditBalance() ? ledger.decode(balances.getCreditBalance()) : null,
        balances.hasFault() ? Fault.ofStatus(balances.getFault()).toException(List.of()) : null);
  }
}

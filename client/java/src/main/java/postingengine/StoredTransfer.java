package postingengine;

import java.math.BigDecimal;
import java.time.Instant;
import java.util.List;
import java.util.Map;
import postingengine.v1.Outcome;
import postingengine.v1.ReservationState;

/**
 * A transfer as it was requested, with its outcome and its current state.
 *
 * <p>The annotations and the caller are not components, because further components would break record patterns.
 * {@code equals} therefore ignores them.
 *
 * @param tookEffect false if the transfer was refused
 * @param moved the amount that was moved or reserved, which can differ from the requested amount
 * @param reversed the amount reversed so far, or null if the engine did not report it
 * @param state RESERVATION_STATE_UNSPECIFIED unless the transfer is a successful reservation
 * @param remaining the amount that a reservation still holds
 * @param committed the amount of a reservation that was committed so far, or null if the engine did not report it
 * @param duplicates other transfers that took effect under the same id, which is a bug in the caller
 * @param adjustedAmount a reservation's total after its latest adjustment, or null if it was never adjusted
 * @param adjustedDeadline the expiry time that an adjustment has set in place of the original one, or null
 */
public record StoredTransfer(
    Transfer transfer,
    Outcome outcome,
    boolean tookEffect,
    Instant bookedAt,
    BigDecimal moved,
    BigDecimal reversed,
    ReservationState state,
    BigDecimal remaining,
    BigDecimal committed,
    List<StoredTransfer> duplicates,
    BigDecimal adjustedAmount,
    Instant adjustedDeadline) {

  /** Creates a stored transfer that was never adjusted. */
  public StoredTransfer(Transfer transfer, Outcome outcome, boolean tookEffect, Instant bookedAt, BigDecimal moved,
      BigDecimal reversed, ReservationState state, BigDecimal remaining, BigDecimal committed,
      List<StoredTransfer> duplicates) {
    this(transfer, outcome, tookEffect, bookedAt, moved, reversed, state, remaining, committed, duplicates, null, null);
  }

  /** Returns the current pairs that {@link PostingClient#annotate} has set. */
  public Map<String, String> annotations() {
    return transfer.stored.getAnnotationsMap();
  }

  /** Returns the number of changes that {@link PostingClient#annotate} has applied, including a redaction. */
  public long annotationsVersion() {
    return Integer.toUnsignedLong(transfer.stored.getAnnotationsVersion());
  }

  /** Returns whether the description, metadata and annotations were removed. */
  public boolean redacted() {
    return transfer.stored.getRedacted();
  }

  /** Returns the name of the sender, or "" if it is unknown. Only a search by flag or caller reports it. */
  public String caller() {
    return transfer.stored.getAskedBy();
  }

  static StoredTransfer decode(postingengine.v1.StoredTransfer stored, Ledger ledger, List<StoredTransfer> duplicates) {
    return new StoredTransfer(
        Transfer.decode(stored, ledger),
        stored.getOutcome(),
        Outcomes.tookEffect(stored.getOutcomeValue()),
        Fields.decodeTime(stored.getTimestamp()),
        ledger.decode(stored.getMoved()),
        stored.hasReversed() ? ledger.decode(stored.getReversed()) : null,
        stored.getReservationState(),
        ledger.decode(stored.getRemaining()),
        stored.hasCommitted() ? ledger.decode(stored.getCommitted()) : null,
        duplicates,
        stored.hasAdjustedAmount() ? ledger.decode(stored.getAdjustedAmount()) : null,
        Fields.decodeTime(stored.getAdjustedDeadline()));
  }
}

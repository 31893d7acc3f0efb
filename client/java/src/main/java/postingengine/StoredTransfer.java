package postingengine;

import java.math.BigDecimal;
import java.time.Instant;
import java.util.List;
import postingengine.v1.Outcome;
import postingengine.v1.ReservationState;

/**
 * A transfer as it was requested, with its outcome and its current state.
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

  static StoredTransfer decode(postingengine.v1.StoredTransfer stored, Ledger ledger, List<StoredTransfer> duplicates) {
    return new StoredTransfer(
        Transfer.decode(stored.getTransfer(), ledger),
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

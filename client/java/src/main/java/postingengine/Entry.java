package postingengine;

import java.math.BigDecimal;
import java.time.Instant;
import java.util.Map;
import java.util.UUID;
import postingengine.v1.EntrySide;
import postingengine.v1.TransferKind;

/**
 * One entry of a statement: the effect of a posted transfer on an account. A commit or reversal without a reference
 * shows that of its original transfer.
 *
 * @param runningBalance the account's balance after this entry
 * @param counterAccount the transfer's other account
 * @param original the reservation that was committed or the transfer that was reversed, or null
 * @param effectiveAt the value date, which equals the booking time if the transfer has none
 * @param reference the text reference, or ""
 * @param referenceId the reference in the form of an id, or null
 */
public record Entry(
    UUID transferId,
    TransferKind kind,
    EntrySide side,
    BigDecimal amount,
    BigDecimal runningBalance,
    UUID counterAccount,
    String ledger,
    UUID original,
    Instant bookedAt,
    Instant effectiveAt,
    int code,
    String reference,
    UUID referenceId,
    String description,
    Map<String, String> metadata) {

  /** Creates an entry without metadata. */
  public Entry(UUID transferId, TransferKind kind, EntrySide side, BigDecimal amount, BigDecimal runningBalance,
      UUID counterAccount, String ledger, UUID original, Instant bookedAt, Instant effectiveAt, int code,
      String reference, UUID referenceId, String description) {
    this(transferId, kind, side, amount, runningBalance, counterAccount, ledger, original, bookedAt, effectiveAt, code,
        reference, referenceId, description, Map.of());
  }

  static Entry decode(postingengine.v1.Entry entry, Ledger ledger) {
    return new Entry(
        Fields.decodeId(entry.getTransferId()),
        entry.getKind(),
        entry.getSide(),
        ledger.decode(entry.getAmount()),
        ledger.decode(entry.getRunningBalance()),
        Fields.decodeId(entry.getCounterAccount()),
        ledger.code(),
        Fields.decodeId(entry.getFollowed()),
        Fields.decodeTime(entry.getTimestamp()),
        Fields.decodeTime(entry.getEffectiveAt()),
        entry.getCode(),
        entry.getReferenceText(),
        Fields.decodeReferenceId(entry.getReference(), entry.getReferenceText()),
        entry.getDescription(),
        entry.getMetadataMap());
  }
}

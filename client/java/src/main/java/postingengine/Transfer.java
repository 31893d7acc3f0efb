package postingengine;

import java.math.BigDecimal;
import java.time.Duration;
import java.time.Instant;
import java.util.EnumSet;
import java.util.Map;
import java.util.Objects;
import java.util.Optional;
import java.util.Set;
import java.util.UUID;
import postingengine.v1.TransferFlag;
import postingengine.v1.TransferKind;
import postingengine.v1.Uint128;

/**
 * An immutable instruction to move an amount from a debit account to a credit account. A retry must repeat every field.
 *
 * <p>The id is the idempotency key. The client never generates it, because a caller's retry would then pay twice.
 * Methods throw {@link InvalidRequestException} for an invalid argument.
 */
public final class Transfer {
  private static final Uint128 ALL_REMAINING = Uint128.newBuilder().setLow(-1).setHigh(-1).build();

  /** Holds all fields except the amount and the ledger, which cannot be encoded until the ledger is resolved. */
  private final postingengine.v1.Transfer fields;
  private final BigDecimal amount;
  private final BigDecimal expectedTotal;
  private final String ledger;
  final boolean wantsBalances;
  /** Holds the annotations and the caller of a transfer that was read, for the methods of StoredTransfer. */
  final postingengine.v1.StoredTransfer stored;

  private Transfer(postingengine.v1.Transfer.Builder fields, BigDecimal amount, String ledger) {
    this(fields, amount, null, ledger, false);
  }

  private Transfer(postingengine.v1.Transfer.Builder fields, BigDecimal amount, BigDecimal expectedTotal, String ledger,
      boolean wantsBalances) {
    this(fields, amount, expectedTotal, ledger, wantsBalances, postingengine.v1.StoredTransfer.getDefaultInstance());
  }

  private Transfer(postingengine.v1.Transfer.Builder fields, BigDecimal amount, BigDecimal expectedTotal, String ledger,
      boolean wantsBalances, postingengine.v1.StoredTransfer stored) {
    this.stored = stored;
    this.wantsBalances = wantsBalances;
    this.fields = fields.build();
    this.amount = amount;
    this.expectedTotal = expectedTotal;
    this.ledger = ledger;
  }

  /** Creates a transfer of an amount in major units. The debit account pays, and the credit account receives. */
  public static Transfer of(UUID id, UUID debit, UUID credit, BigDecimal amount, String ledger) {
    postingengine.v1.Transfer.Builder fields = postingengine.v1.Transfer.newBuilder()
        .setId(Fields.id("id", id))
        .setDebitAccount(Fields.id("debit_account", debit))
        .setCreditAccount(Fields.id("credit_account", credit))
        .setKind(TransferKind.TRANSFER_KIND_POST);
    return new Transfer(fields, Fields.required("amount", amount), Fields.required("ledger", ledger));
  }

  /** Creates a transfer of an amount that is given as a decimal string, such as "12.50". */
  public static Transfer of(UUID id, UUID debit, UUID credit, String amount, String ledger) {
    return of(id, debit, credit, Fields.decimal("amount", amount), ledger);
  }

  /** Returns a copy that reserves the amount. It expires after whole seconds, or never for Duration.ZERO. */
  public Transfer asReservation(Duration expiresAfter) {
    int seconds = Fields.seconds("timeout_s", expiresAfter);
    return with(fields.toBuilder().setKind(TransferKind.TRANSFER_KIND_RESERVE).setTimeoutS(seconds));
  }

  /** Builds a commit of all that remains of this reservation. The id is the commit's own id. */
  public Transfer newCommit(UUID id) {
    return dependent(TransferKind.TRANSFER_KIND_COMMIT, id, null);
  }

  /** Builds a commit of a part of this reservation. The id is the commit's own id. */
  public Transfer newCommit(UUID id, BigDecimal part) {
    return dependent(TransferKind.TRANSFER_KIND_COMMIT, id, Fields.required("amount", part));
  }

  /** Builds a release of this reservation. The id is the release's own id. */
  public Transfer newRelease(UUID id) {
    return dependent(TransferKind.TRANSFER_KIND_RELEASE, id, null);
  }

  /** Builds an adjustment of this reservation. The arguments are those of {@link PostingClient#adjust}. */
  public Transfer newAdjustment(UUID id, BigDecimal newAmount, Duration expiresAfter) {
    Transfer adjustment = dependent(TransferKind.TRANSFER_KIND_ADJUST, id, Fields.required("amount", newAmount));
    return adjustment.with(adjustment.fields.toBuilder().setTimeoutS(Fields.seconds("timeout_s", expiresAfter)));
  }

  /** Builds a reversal of all that remains of this transfer. The id is the reversal's own id. */
  public Transfer newReversal(UUID id) {
    return dependent(TransferKind.TRANSFER_KIND_REVERSE, id, null);
  }

  /** Builds a reversal of a part of this transfer. The id is the reversal's own id. */
  public Transfer newReversal(UUID id, BigDecimal part) {
    return dependent(TransferKind.TRANSFER_KIND_REVERSE, id, Fields.required("amount", part));
  }

  /** Returns a copy that also has the flag. */
  public Transfer withFlag(TransferFlag flag) {
    return flags().contains(flag) ? this : with(fields.toBuilder().addFlags(flag));
  }

  /**
   * Returns a copy that is refused with TOTAL_DIFFERS unless the ledger has this total: the reservation's current total
   * for an adjustment, or the total reversed so far for a reversal.
   */
  public Transfer withExpectedTotal(BigDecimal total) {
    postingengine.v1.Transfer.Builder flagged = withFlag(TransferFlag.TRANSFER_FLAG_EXPECTS_TOTAL).fields.toBuilder();
    return new Transfer(flagged, amount, Fields.required("expected_total", total), ledger, wantsBalances);
  }

  /** Returns a copy with a value date. The default is the booking time. */
  public Transfer withEffectiveAt(Instant time) {
    return with(fields.toBuilder().setEffectiveAt(Fields.time("effective_at", time)));
  }

  /** Returns a copy with your category or reason, from 0 to 65535. */
  public Transfer withCode(int code) {
    return with(fields.toBuilder().setCode(Fields.code(code)));
  }

  /** Returns a copy with a searchable business key of up to 64 bytes, such as an invoice number. */
  public Transfer withReference(String text) {
    return with(fields.toBuilder().clearReference().setReferenceText(Fields.text("reference_text", text)));
  }

  /** Returns a copy with a searchable business key in the form of an id. */
  public Transfer withReference(UUID key) {
    return with(fields.toBuilder().clearReferenceText().setReference(Fields.id("reference", key)));
  }

  /** Returns a copy with one line of up to 256 bytes for people to read. */
  public Transfer withDescription(String text) {
    return with(fields.toBuilder().setDescription(Fields.text("description", text)));
  }

  /** Returns a copy with your own searchable pairs of strings: up to 20 pairs and 1024 bytes in all. */
  public Transfer withMetadata(Map<String, String> pairs) {
    return with(fields.toBuilder().clearMetadata().putAllMetadata(Fields.metadata(pairs)));
  }

  /**
   * Returns a copy that requests both accounts' balances in its {@link Result}, which needs the role "read". This
   * applies to all transfers of the call, which may then have at most 1000. It may differ in a retry.
   */
  public Transfer withBalances() {
    return new Transfer(fields.toBuilder(), amount, expectedTotal, ledger, true);
  }

  public UUID id() {
    return Fields.decodeId(fields.getId());
  }

  public UUID debit() {
    return Fields.decodeId(fields.getDebitAccount());
  }

  public UUID credit() {
    return Fields.decodeId(fields.getCreditAccount());
  }

  /** Returns the requested amount. It is empty for a release, and for a commit or reversal of all that remains. */
  public Optional<BigDecimal> amount() {
    return Optional.ofNullable(amount);
  }

  public Optional<BigDecimal> expectedTotal() {
    return Optional.ofNullable(expectedTotal);
  }

  public String ledger() {
    return ledger;
  }

  public TransferKind kind() {
    return fields.getKind();
  }

  /** Returns the reservation that this transfer commits, releases or adjusts, or the transfer that it reverses. */
  public Optional<UUID> original() {
    return Optional.ofNullable(Fields.decodeId(fields.getFollowed()));
  }

  public Set<TransferFlag> flags() {
    return fields.getFlagsCount() == 0 ? Set.of() : EnumSet.copyOf(fields.getFlagsList());
  }

  /** Returns the time after which a reservation expires, or Duration.ZERO for never. */
  public Duration expiresAfter() {
    return Duration.ofSeconds(Integer.toUnsignedLong(fields.getTimeoutS()));
  }

  public Optional<Instant> effectiveAt() {
    return Optional.ofNullable(Fields.decodeTime(fields.getEffectiveAt()));
  }

  public int code() {
    return fields.getCode();
  }

  /** Returns the text reference, or "". */
  public String reference() {
    return fields.getReferenceText();
  }

  public Optional<UUID> referenceId() {
    return Optional.ofNullable(Fields.decodeId(fields.getReference()));
  }

  public String description() {
    return fields.getDescription();
  }

  public Map<String, String> metadata() {
    return fields.getMetadataMap();
  }

  @Override
  public boolean equals(Object other) {
    return other instanceof Transfer that && fields.equals(that.fields) && ledger.equals(that.ledger)
        && amount().map(BigDecimal::stripTrailingZeros).equals(that.amount().map(BigDecimal::stripTrailingZeros))
        && expectedTotal().map(BigDecimal::stripTrailingZeros).equals(that.expectedTotal().map(BigDecimal::stripTrailingZeros));
  }

  @Override
  public int hashCode() {
    return Objects.hash(fields, ledger);
  }

  @Override
  public String toString() {
    return "Transfer[id=%s, kind=%s, debit=%s, credit=%s, amount=%s, ledger=%s]"
        .formatted(id(), kind(), debit(), credit(), amount, ledger);
  }

  postingengine.v1.Transfer encode(Ledger resolved) {
    postingengine.v1.Transfer.Builder request = fields.toBuilder().setLedger(resolved.number());
    if (amount != null) {
      request.setAmount(resolved.encode("amount", amount));
    } else if (takesAllRemaining(kind())) {
      request.setAmount(ALL_REMAINING);
    }
    if (expectedTotal != null) {
      request.setExpectedTotal(resolved.encode("expected_total", expectedTotal));
    }
    return request.build();
  }

  static Transfer decode(postingengine.v1.StoredTransfer response, Ledger ledger) {
    postingengine.v1.Transfer stored = response.getTransfer();
    postingengine.v1.Transfer.Builder fields = stored.toBuilder().clearAmount().clearExpectedTotal().clearLedger();
    if (!stored.getReferenceText().isEmpty()) {
      fields.clearReference(); // The bytes are only a digest of the text.
    }
    boolean hasNoAmount = stored.getKind() == TransferKind.TRANSFER_KIND_RELEASE
        || takesAllRemaining(stored.getKind()) && stored.getAmount().equals(ALL_REMAINING);
    BigDecimal expectedTotal = stored.hasExpectedTotal() ? ledger.decode(stored.getExpectedTotal()) : null;
    return new Transfer(fields, hasNoAmount ? null : ledger.decode(stored.getAmount()), expectedTotal, ledger.code(), false, response);
  }

  Transfer asLeg(UUID id, UUID debit) {
    return with(fields.toBuilder().setId(Fields.id("id", id)).setDebitAccount(Fields.id("sources", debit)));
  }

  Transfer asPart(UUID credit, BigDecimal part) {
    return new Transfer(fields.toBuilder().setCreditAccount(Fields.id("destinations", credit)), part, null, ledger, wantsBalances);
  }

  private static boolean takesAllRemaining(TransferKind kind) {
    return kind == TransferKind.TRANSFER_KIND_COMMIT || kind == TransferKind.TRANSFER_KIND_REVERSE;
  }

  private Transfer with(postingengine.v1.Transfer.Builder changed) {
    return new Transfer(changed, amount, expectedTotal, ledger, wantsBalances);
  }

  private Transfer dependent(TransferKind kind, UUID id, BigDecimal part) {
    postingengine.v1.Transfer.Builder dependent = postingengine.v1.Transfer.newBuilder()
        .setId(Fields.id("id", id))
        .setDebitAccount(fields.getDebitAccount())
        .setCreditAccount(fields.getCreditAccount())
        .setKind(kind)
        .setFollowed(fields.getId());
    return new Transfer(dependent, part, ledger);
  }
}

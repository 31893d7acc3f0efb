package postingengine;

import java.math.BigDecimal;
import java.text.Normalizer;
import java.util.EnumSet;
import java.util.Map;
import java.util.Objects;
import java.util.Optional;
import java.util.Set;
import java.util.UUID;
import postingengine.v1.AccountFlag;

/** The immutable settings of an account. Methods throw {@link InvalidRequestException} for an invalid argument. */
public final class Account {
  /** Holds all fields except the amounts and the ledger, which need the resolved ledger. */
  private final postingengine.v1.Account fields;
  private final BigDecimal overdraftLimit;
  /** Null if the account has no maximum. */
  private final BigDecimal balanceMax;
  private final String ledger;
  private final VelocityLimits debitLimits;
  private final VelocityLimits creditLimits;

  private Account(
      postingengine.v1.Account.Builder fields, BigDecimal overdraftLimit, BigDecimal balanceMax, String ledger,
      VelocityLimits debitLimits, VelocityLimits creditLimits) {
    this.debitLimits = debitLimits;
    this.creditLimits = creditLimits;
    this.fields = fields.build();
    this.overdraftLimit = overdraftLimit;
    this.balanceMax = balanceMax;
    this.ledger = ledger;
  }

  /** Describes an account without a balance rule, so that its balance may be any number. */
  public static Account of(UUID id, String ledger) {
    postingengine.v1.Account.Builder fields = postingengine.v1.Account.newBuilder().setId(Fields.id("id", id));
    return new Account(fields, BigDecimal.ZERO, null, Fields.required("ledger", ledger), VelocityLimits.NONE, VelocityLimits.NONE);
  }

  /** Describes an account that has this name and the id {@code Ids.ofName(name)}. */
  public static Account named(String name, String ledger) {
    return of(Ids.ofName(name), ledger).withName(Normalizer.normalize(name, Normalizer.Form.NFC));
  }

  /** Returns a copy that also has the flag, such as ACCOUNT_FLAG_DEBITS_MUST_NOT_EXCEED_CREDITS. */
  public Account withFlag(AccountFlag flag) {
    return flags().contains(flag) ? this : with(fields.toBuilder().addFlags(flag));
  }

  /** Returns a copy whose balance rule lets it go this far below zero. */
  public Account withOverdraftLimit(BigDecimal limit) {
    return new Account(fields.toBuilder(), Fields.required("overdraft_limit", limit), balanceMax, ledger, debitLimits, creditLimits);
  }

  /** Returns a copy with a maximum balance, which includes incoming reservations. */
  public Account withBalanceMax(BigDecimal maximum) {
    return new Account(fields.toBuilder(), overdraftLimit, Fields.required("balance_max", maximum), ledger, debitLimits, creditLimits);
  }

  /** Returns a copy whose debits are blocked. Commits of earlier reservations and transfers with FORCE pass. */
  public Account withDebitBlock(String reason) {
    return with(fields.toBuilder().setDebitBlock(Fields.blockReason("debit_block", reason)));
  }

  /** Returns a copy whose credits are blocked, as in {@link #withDebitBlock}. */
  public Account withCreditBlock(String reason) {
    return with(fields.toBuilder().setCreditBlock(Fields.blockReason("credit_block", reason)));
  }

  /** Returns a copy with a display name of up to 256 bytes. */
  public Account withName(String name) {
    return with(fields.toBuilder().setName(Fields.text("name", name)));
  }

  /** Returns a copy with a category from your chart of accounts, from 0 to 65535. */
  public Account withCode(int code) {
    return with(fields.toBuilder().setCode(Fields.code(code)));
  }

  /** Returns a copy with a searchable business key of up to 64 bytes. */
  public Account withReference(String text) {
    return with(fields.toBuilder().clearReference().setReferenceText(Fields.text("reference_text", text)));
  }

  /** Returns a copy with a searchable business key in the form of an id. */
  public Account withReference(UUID key) {
    return with(fields.toBuilder().clearReferenceText().setReference(Fields.id("reference", key)));
  }

  /** Returns a copy with one line of up to 256 bytes for people to read. */
  public Account withDescription(String text) {
    return with(fields.toBuilder().setDescription(Fields.text("description", text)));
  }

  /** Returns a copy with your own searchable pairs of strings: up to 20 pairs and 1024 bytes in all. */
  public Account withMetadata(Map<String, String> pairs) {
    return with(fields.toBuilder().clearMetadata().putAllMetadata(Fields.metadata(pairs)));
  }

  /** Returns a copy with velocity limits on money that leaves the account. */
  public Account withDebitLimits(VelocityLimits limits) {
    return new Account(fields.toBuilder(), overdraftLimit, balanceMax, ledger, Fields.required("debit_limits", limits), creditLimits);
  }

  /** Returns a copy with velocity limits on money that enters the account. */
  public Account withCreditLimits(VelocityLimits limits) {
    return new Account(fields.toBuilder(), overdraftLimit, balanceMax, ledger, debitLimits, Fields.required("credit_limits", limits));
  }

  /** Returns a copy whose limits count the days and months of a zone such as "Europe/Berlin", or of "business". */
  public Account withLimitsTimeZone(String zone) {
    return with(fields.toBuilder().setLimitsTimeZone(Fields.text("limits_time_zone", zone)));
  }

  /** Returns a copy with a permanent owner, such as a tenant, to which roles can be limited. */
  public Account withOwner(String owner) {
    return with(fields.toBuilder().setOwner(Fields.name("owner", owner)));
  }

  /** Returns the permanent owner, or "". */
  public String owner() {
    return fields.getOwner();
  }

  public VelocityLimits debitLimits() {
    return debitLimits;
  }

  public VelocityLimits creditLimits() {
    return creditLimits;
  }

  public String limitsTimeZone() {
    return fields.getLimitsTimeZone();
  }

  public UUID id() {
    return Fields.decodeId(fields.getId());
  }

  public String ledger() {
    return ledger;
  }

  public Set<AccountFlag> flags() {
    return fields.getFlagsCount() == 0 ? Set.of() : EnumSet.copyOf(fields.getFlagsList());
  }

  public BigDecimal overdraftLimit() {
    return overdraftLimit;
  }

  public Optional<BigDecimal> balanceMax() {
    return Optional.ofNullable(balanceMax);
  }

  /** Returns the reason why debits are blocked, or "". */
  public String debitBlock() {
    return fields.getDebitBlock();
  }

  /** Returns the reason why credits are blocked, or "". */
  public String creditBlock() {
    return fields.getCreditBlock();
  }

  public String name() {
    return fields.getName();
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
    return other instanceof Account that && fields.equals(that.fields) && ledger.equals(that.ledger)
        && debitLimits.equals(that.debitLimits) && creditLimits.equals(that.creditLimits)
        && overdraftLimit.compareTo(that.overdraftLimit) == 0
        && balanceMax().map(BigDecimal::stripTrailingZeros).equals(that.balanceMax().map(BigDecimal::stripTrailingZeros));
  }

  @Override
  public int hashCode() {
    return Objects.hash(fields, ledger);
  }

  @Override
  public String toString() {
    return "Account[id=%s, name=%s, ledger=%s, flags=%s]".formatted(id(), name(), ledger, flags());
  }

  postingengine.v1.Account encode(Ledger resolved) {
    postingengine.v1.Account.Builder request = fields.toBuilder();
    balanceMax().ifPresent(maximum -> request.setBalanceMax(resolved.encode("balance_max", maximum)));
    debitLimits.encode("debit_limits", resolved, VelocityLimits.NONE).ifPresent(request::setDebitLimits);
    creditLimits.encode("credit_limits", resolved, VelocityLimits.NONE).ifPresent(request::setCreditLimits);
    return request
        .setLedger(resolved.number())
        .setOverdraftLimit(resolved.encode("overdraft_limit", overdraftLimit))
        .build();
  }

  static Account decode(postingengine.v1.Account stored, Ledger ledger) {
    postingengine.v1.Account.Builder fields = stored.toBuilder().clearOverdraftLimit().clearBalanceMax().clearLedger()
        .clearDebitLimits().clearCreditLimits();
    if (!stored.getReferenceText().isEmpty()) {
      fields.clearReference(); // The bytes are only a digest of the text.
    }
    BigDecimal balanceMax = stored.hasBalanceMax() ? ledger.decode(stored.getBalanceMax()) : null;
    return new Account(fields, ledger.decode(stored.getOverdraftLimit()), balanceMax, ledger.code(),
        VelocityLimits.decode(stored.getDebitLimits(), ledger), VelocityLimits.decode(stored.getCreditLimits(), ledger));
  }

  private Account with(postingengine.v1.Account.Builder changed) {
    return new Account(changed, overdraftLimit, balanceMax, ledger, debitLimits, creditLimits);
  }
}

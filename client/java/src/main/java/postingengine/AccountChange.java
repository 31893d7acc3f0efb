package postingengine;

import java.math.BigDecimal;
import java.util.Map;
import java.util.UUID;
import postingengine.v1.AccountFlag;
import postingengine.v1.AccountUpdate;

/**
 * A change to an account's texts, status or controls. Fields that are not set keep their values. Each method returns the
 * same object.
 */
public final class AccountChange {
  final UUID id;
  private final AccountUpdate.Builder fields = AccountUpdate.newBuilder();
  private BigDecimal overdraftLimit;
  private BigDecimal balanceMax;
  private VelocityLimits debitLimits;
  private VelocityLimits creditLimits;

  /** Starts a change. The id is the change's own id, which makes it safe to send again. */
  public AccountChange(UUID id) {
    fields.setId(Fields.id("id", id));
    this.id = id;
  }

  /** Replaces the description. */
  public AccountChange description(String text) {
    fields.setDescription(Fields.text("description", text));
    return this;
  }

  /** Replaces all pairs of the metadata. An empty map removes them. */
  public AccountChange metadata(Map<String, String> pairs) {
    fields.clearMetadata().putAllMetadata(Fields.metadata(pairs)).setClearMetadata(pairs.isEmpty());
    return this;
  }

  /** Replaces all velocity limits on money that leaves the account. */
  public AccountChange debitLimits(VelocityLimits limits) {
    debitLimits = Fields.required("debit_limits", limits);
    return this;
  }

  /** Replaces all velocity limits on money that enters the account. */
  public AccountChange creditLimits(VelocityLimits limits) {
    creditLimits = Fields.required("credit_limits", limits);
    return this;
  }

  /** Sets the time zone of the velocity limits, as in {@link Account#withLimitsTimeZone}. */
  public AccountChange limitsTimeZone(String zone) {
    fields.setLimitsTimeZone(Fields.text("limits_time_zone", zone));
    return this;
  }

  /** Replaces the display name. */
  public AccountChange name(String name) {
    fields.setName(Fields.text("name", name));
    return this;
  }

  /** Gives an account without an owner its permanent owner. Another owner fails with the reason OWNER_DIFFERS. */
  public AccountChange owner(String owner) {
    fields.setOwner(Fields.name("owner", owner));
    return this;
  }

  /** Freezes or unfreezes the account. */
  public AccountChange frozen(boolean isFrozen) {
    fields.setFrozen(isFrozen);
    return this;
  }

  /** Closes the account permanently. Its balance must be zero, with nothing reserved. */
  public AccountChange close() {
    fields.setClosed(true);
    return this;
  }

  /** Sets how far below zero an account with a balance rule may go. */
  public AccountChange overdraftLimit(BigDecimal limit) {
    overdraftLimit = Fields.required("overdraft_limit", limit);
    return this;
  }

  /** Blocks new debits. Commits of earlier reservations and transfers with FORCE pass the block. */
  public AccountChange blockDebits(String reason) {
    fields.setDebitBlock(Fields.blockReason("debit_block", reason));
    return this;
  }

  /** Blocks new credits, as in {@link #blockDebits}. */
  public AccountChange blockCredits(String reason) {
    fields.setCreditBlock(Fields.blockReason("credit_block", reason));
    return this;
  }

  /** Lifts the block on debits. */
  public AccountChange unblockDebits() {
    fields.setDebitBlock("");
    return this;
  }

  /** Lifts the block on credits. */
  public AccountChange unblockCredits() {
    fields.setCreditBlock("");
    return this;
  }

  /** Sets the maximum balance, which includes incoming reservations. It may be below the current balance. */
  public AccountChange balanceMax(BigDecimal maximum) {
    balanceMax = Fields.required("balance_max", maximum);
    return this;
  }

  /** Removes the maximum balance. */
  public AccountChange removeBalanceMax() {
    balanceMax = null;
    fields.setBalanceMax(Ledger.NO_LIMIT);
    return this;
  }

  /** Gives the account one of the two balance rules permanently. It is refused if the account breaks the rule. */
  public AccountChange addBalanceLimit(AccountFlag rule) {
    fields.setAddBalanceLimit(Fields.required("add_balance_limit", rule));
    return this;
  }

  /**
   * Removes the name, description, metadata and blocks from all reads, searches and events. The account must be
   * closed already, or by this change. Those texts are then erased.
   */
  public AccountChange redact() {
    fields.setRedact(true);
    return this;
  }

  AccountUpdate encode(AccountState state, Ledger ledger) {
    Account account = state.account();
    AccountUpdate.Builder update = fields.clone();
    if (overdraftLimit != null) {
      update.setOverdraftLimit(ledger.encode("overdraft_limit", overdraftLimit));
    }
    if (balanceMax != null) {
      update.setBalanceMax(ledger.encode("balance_max", balanceMax));
    }
    if (debitLimits != null) {
      debitLimits.encode("debit_limits", ledger, account.debitLimits()).ifPresent(update::setDebitLimits);
    }
    if (creditLimits != null) {
      creditLimits.encode("credit_limits", ledger, account.creditLimits()).ifPresent(update::setCreditLimits);
    }
    return update
        .setAccount(Fields.id("account", account.id()))
        .setLedger(ledger.number())
        .setExpectedVersion((int) state.version())
        .setClosed(update.getClosed() || update.getRedact() && account.flags().contains(AccountFlag.ACCOUNT_FLAG_CLOSED))
        .build();
  }
}

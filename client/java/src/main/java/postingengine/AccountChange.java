package postingengine;

import java.util.Map;
import java.util.UUID;
import postingengine.v1.AccountFlag;
import postingengine.v1.AccountUpdate;

/** A change to an account's texts. Fields that are not set keep their values. Each method returns the same object. */
public final class AccountChange {
  final UUID id;
  private final AccountUpdate.Builder fields = AccountUpdate.newBuilder();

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

  /** Repeats the overdraft limit and the frozen flag, because every update sets both. */
  AccountUpdate encode(AccountState state, Ledger ledger) {
    Account account = state.account();
    return fields.clone()
        .setAccount(Fields.id("account", account.id()))
        .setLedger(ledger.number())
        .setExpectedVersion((int) state.version())
        .setOverdraftLimit(ledger.encode("overdraft_limit", account.overdraftLimit()))
        .setFrozen(account.flags().contains(AccountFlag.ACCOUNT_FLAG_FROZEN))
        .build();
  }
}

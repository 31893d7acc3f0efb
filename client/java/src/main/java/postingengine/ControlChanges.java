package postingengine;

import java.math.BigDecimal;
import postingengine.v1.AccountFlag;
import postingengine.v1.AccountUpdate;

/**
 * The controls that one creation or update of an account sets. A component is null if that control is unchanged.
 *
 * @param debitBlock the reason for the block on debits, or "" if the block was lifted
 * @param creditBlock the reason for the block on credits, or "" if the block was lifted
 * @param balanceMax the new maximum balance
 * @param removesBalanceMax whether the maximum balance was removed
 * @param addedBalanceLimit the balance rule that an update added
 * @param redacted whether the account's name, description, metadata and blocks were removed. Delete your copies.
 */
public record ControlChanges(
    String debitBlock,
    String creditBlock,
    BigDecimal balanceMax,
    boolean removesBalanceMax,
    AccountFlag addedBalanceLimit,
    boolean redacted) {

  /** The controls of a request that sets none. */
  public static final ControlChanges NONE = new ControlChanges(null, null, null, false, null, false);

  static ControlChanges decode(postingengine.v1.ControlChanges changes, Ledger ledger) {
    boolean removesBalanceMax = changes.getBalanceMax().equals(Ledger.NO_LIMIT);
    return new ControlChanges(
        changes.hasDebitBlock() ? changes.getDebitBlock() : null,
        changes.hasCreditBlock() ? changes.getCreditBlock() : null,
        changes.hasBalanceMax() && !removesBalanceMax ? ledger.decode(changes.getBalanceMax()) : null,
        removesBalanceMax,
        changes.getAddedBalanceLimitValue() == 0 ? null : changes.getAddedBalanceLimit(),
        changes.getRedacted());
  }

  static ControlChanges decode(AccountUpdate update, Ledger ledger) {
    postingengine.v1.ControlChanges.Builder changes = postingengine.v1.ControlChanges.newBuilder()
        .setAddedBalanceLimitValue(update.getAddBalanceLimitValue())
        .setRedacted(update.getRedact());
    if (update.hasDebitBlock()) {
      changes.setDebitBlock(update.getDebitBlock());
    }
    if (update.hasCreditBlock()) {
      changes.setCreditBlock(update.getCreditBlock());
    }
    if (update.hasBalanceMax()) {
      changes.setBalanceMax(update.getBalanceMax());
    }
    return decode(changes.build(), ledger);
  }
}

package postingengine;

import java.math.BigDecimal;
import java.util.ArrayList;
import java.util.List;
import java.util.UUID;
import postingengine.v1.TransferFlag;
import postingengine.v1.TransferKind;

/**
 * A bound on an account's balance, which is credits minus debits. The bound may be negative.
 *
 * <p>The account must be in the ledger of the chain's first transfer, and must not be split.
 */
public final class Condition {
  // The code of a condition's leg. TransferFlag.KEEP_REST in transfer.proto has the format of that leg.
  private static final int CODE_MIN = 0xFFF8;
  private static final int AT_MOST = 1;
  private static final int AVAILABLE = 2;
  private static final int NEGATIVE = 4;

  private final UUID account;
  private final BigDecimal bound;
  private final int code;

  private Condition(UUID account, BigDecimal bound, int code) {
    this.account = Fields.required("account", account);
    this.bound = Fields.required("bound", bound);
    this.code = bound.signum() < 0 ? code | NEGATIVE : code;
  }

  /** Requires a posted balance of at least the bound. */
  public static Condition atLeast(UUID account, BigDecimal bound) {
    return new Condition(account, bound, CODE_MIN);
  }

  /** Requires a posted balance of at most the bound. With -0.01, the account must have a debt. */
  public static Condition atMost(UUID account, BigDecimal bound) {
    return new Condition(account, bound, CODE_MIN | AT_MOST);
  }

  /** Returns a copy that subtracts the reserved debits from the balance, and adds the overdraft of a limit on debits. */
  public Condition available() {
    return new Condition(account, bound, code | AVAILABLE);
  }

  /**
   * Returns a chain, for {@link PostingClient#postChain}, that takes effect only if every condition is met.
   *
   * <p>The chain has one leg per condition, followed by the given legs. The engine tests the balances that the chain
   * finds, in the same atomic step that posts it. The result of a condition that is not met has the permanent outcome
   * CONDITION_FAILED. A retry must repeat the conditions.
   */
  public static List<Transfer> withConditions(List<Condition> conditions, List<Transfer> legs) {
    if (Fields.required("legs", legs).isEmpty()) {
      throw Fields.invalid("legs", "must have at least one transfer that the conditions apply to", legs);
    }
    List<Transfer> chain = new ArrayList<>();
    for (Condition condition : Fields.required("conditions", conditions)) {
      chain.add(condition.toLeg("condition:" + chain.size(), legs.get(0)));
    }
    chain.addAll(legs);
    return chain;
  }

  static boolean isCondition(Transfer leg) {
    return leg.kind() == TransferKind.TRANSFER_KIND_POST && leg.flags().contains(TransferFlag.TRANSFER_FLAG_KEEP_REST);
  }

  private Transfer toLeg(String label, Transfer first) {
    UUID id = Ids.hasPlacementKey(first.id()) ? Ids.idFor(first.id(), label) : Ids.ofLeg(first.id(), label);
    return Transfer.of(id, account, account.equals(first.credit()) ? first.debit() : first.credit(), bound.abs(), first.ledger())
        .withFlag(TransferFlag.TRANSFER_FLAG_BALANCING_DEBIT).withFlag(TransferFlag.TRANSFER_FLAG_KEEP_REST).withCode(code);
  }
}

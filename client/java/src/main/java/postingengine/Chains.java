package postingengine;

import static postingengine.v1.TransferKind.TRANSFER_KIND_COMMIT;
import static postingengine.v1.TransferKind.TRANSFER_KIND_POST;
import static postingengine.v1.TransferKind.TRANSFER_KIND_REVERSE;

import java.math.BigDecimal;
import java.util.HashMap;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.UUID;

/** Computes the amount that a chain moved as a whole. */
public final class Chains {
  private Chains() {}

  /**
   * Returns the amount that the legs from {@link PostingClient#getChain} moved, by ledger code.
   *
   * <p>The amount is the total by which the legs lowered balances, so money that an account passes on counts once.
   * Reservations, releases and legs that did not take effect move nothing, and a ledger with only such legs is omitted.
   */
  public static Map<String, BigDecimal> amountsMoved(List<StoredTransfer> legs) {
    Map<String, Map<UUID, BigDecimal>> outflows = new LinkedHashMap<>();
    for (StoredTransfer leg : legs) {
      Transfer transfer = leg.transfer();
      boolean isReversal = transfer.kind() == TRANSFER_KIND_REVERSE;
      boolean isPayment = transfer.kind() == TRANSFER_KIND_POST || transfer.kind() == TRANSFER_KIND_COMMIT;
      if (leg.tookEffect() && (isPayment || isReversal)) {
        BigDecimal amount = isReversal ? leg.moved().negate() : leg.moved();
        Map<UUID, BigDecimal> byAccount = outflows.computeIfAbsent(transfer.ledger(), ledger -> new HashMap<>());
        byAccount.merge(transfer.debit(), amount, BigDecimal::add);
        byAccount.merge(transfer.credit(), amount.negate(), BigDecimal::add);
      }
    }
    Map<String, BigDecimal> totals = new LinkedHashMap<>();
    outflows.forEach((ledger, byAccount) -> totals.put(ledger,
        byAccount.values().stream().filter(outflow -> outflow.signum() >= 0).reduce(BigDecimal.ZERO, BigDecimal::add)));
    return totals;
  }
}

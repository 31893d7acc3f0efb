package postingengine;

import java.math.BigDecimal;
import java.time.Instant;
import java.util.List;
import postingengine.v1.AccountAnswer;
import postingengine.v1.Balances;

/**
 * An account's amounts at the time of a read.
 *
 * @param posted the posted credits minus the posted debits
 * @param available the amount that can be spent, after reservations and including the overdraft limit
 * @param debitAllowance null if the debits have no velocity limits
 * @param creditAllowance null if the credits have no velocity limits
 * @param missingGroups the groups whose buckets a partial read has left out
 */
public record AccountBalance(BigDecimal posted, BigDecimal available, BigDecimal debitsReserved,
    BigDecimal creditsReserved, Allowance debitAllowance, Allowance creditAllowance, List<Integer> missingGroups) {

  /** The used and remaining amounts under velocity limits. An amount left is null if no limit applies to its period. */
  public record Allowance(BigDecimal leftToday, BigDecimal leftThisMonth, BigDecimal spentToday,
      BigDecimal spentThisMonth, Instant nextDayAt, Instant nextMonthAt) {}

  static AccountBalance decode(AccountAnswer lookup, Ledger ledger) {
    Balances balances = lookup.getState().getBalances();
    return new AccountBalance(
        ledger.decode(balances.getBalance()),
        ledger.decode(balances.getAvailable()),
        ledger.decode(balances.getDebitsReserved()),
        ledger.decode(balances.getCreditsReserved()),
        balances.hasDebitAllowance() ? decode(balances.getDebitAllowance(), ledger) : null,
        balances.hasCreditAllowance() ? decode(balances.getCreditAllowance(), ledger) : null,
        lookup.getMissingList());
  }

  private static Allowance decode(postingengine.v1.Allowance allowance, Ledger ledger) {
    return new Allowance(
        allowance.hasLeftToday() ? ledger.decode(allowance.getLeftToday()) : null,
        allowance.hasLeftThisMonth() ? ledger.decode(allowance.getLeftThisMonth()) : null,
        ledger.decode(allowance.getSpentToday()),
        ledger.decode(allowance.getSpentThisMonth()),
        Fields.decodeTime(allowance.getNextDayAt()),
        Fields.decodeTime(allowance.getNextMonthAt()));
  }
}

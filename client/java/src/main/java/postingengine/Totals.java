package postingengine;

import java.math.BigDecimal;
import java.math.BigInteger;
import java.time.Instant;
import java.util.Map;
import java.util.function.Function;
import java.util.stream.Collectors;
import postingengine.v1.GetTotalsResponse;
import postingengine.v1.LedgerTotal;

/**
 * The posted amounts of a selection of accounts at one point in time.
 *
 * @param at the time up to which entries are included
 * @param ledgers the total per ledger code. A ledger is absent if none of its accounts is selected.
 */
public record Totals(Instant at, Map<String, Total> ledgers) {
  /**
   * The sums over the selected accounts of one ledger.
   *
   * @param opening the credits minus the debits before the period
   * @param debits the debits posted in the period
   * @param debitBalance the sum of the balances of the accounts with more debits than credits, as a positive number
   * @param creditBalance the sum of the balances of the accounts with more credits than debits
   * @param balance the credit balance minus the debit balance
   */
  public record Total(
      int accounts,
      BigDecimal opening,
      BigDecimal debits,
      BigDecimal credits,
      BigDecimal debitBalance,
      BigDecimal creditBalance,
      BigDecimal balance) {}

  static Totals decode(GetTotalsResponse response) {
    return new Totals(Fields.decodeTime(response.getTime()), response.getLedgersList().stream()
        .collect(Collectors.toUnmodifiableMap(total -> total.getLedger().getCode(), Totals::decodeTotal)));
  }

  private static Total decodeTotal(LedgerTotal total) {
    Function<String, BigDecimal> amount = digits -> new BigDecimal(new BigInteger(digits), total.getLedger().getScale());
    return new Total(
        total.getAccounts(),
        amount.apply(total.getOpening()),
        amount.apply(total.getDebits()),
        amount.apply(total.getCredits()),
        amount.apply(total.getDebitBalance()),
        amount.apply(total.getCreditBalance()),
        amount.apply(total.getBalance()));
  }
}

package postingengine;

import java.math.BigDecimal;
import java.math.BigInteger;
import java.time.Instant;
import java.util.List;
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
 * @param codes one total per ledger and account code, in ascending order of both, if the query had {@code byCode}
 */
public record Totals(Instant at, Map<String, Total> ledgers, List<CodeTotal> codes) {
  /** Creates totals without a total per account code. */
  public Totals(Instant at, Map<String, Total> ledgers) {
    this(at, ledgers, List.of());
  }

  /** The sums over the selected accounts of one ledger that have the same account code. */
  public record CodeTotal(String ledger, int code, Total total) {}

  /** The part of a {@link CodeTotal} with one metadata value. The value is empty for the accounts without the key. */
  public record MetadataTotal(String value, String ledger, int code, Total total) {}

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
    List<CodeTotal> codes = response.getCodesList().stream()
        .map(line -> new CodeTotal(line.getTotal().getLedger().getCode(), line.getCode(), decodeTotal(line.getTotal())))
        .toList();
    return new Totals(Fields.decodeTime(response.getTime()), response.getLedgersList().stream()
        .collect(Collectors.toUnmodifiableMap(total -> total.getLedger().getCode(), Totals::decodeTotal)), codes);
  }

  static List<MetadataTotal> decodeMetadataValues(GetTotalsResponse response) {
    return response.getMetadataValuesList().stream()
        .map(line -> new MetadataTotal(
            line.getName(), line.getTotal().getLedger().getCode(), line.getCode(), decodeTotal(line.getTotal())))
        .toList();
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

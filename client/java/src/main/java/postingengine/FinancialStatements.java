package postingengine;

import java.math.BigDecimal;
import java.math.BigInteger;
import java.util.List;
import java.util.function.Function;
import postingengine.v1.FinancialLine;

/**
 * The balance sheet and the income statement of one ledger, without lines of zero. For all accounts of a ledger, the
 * assets are the sum of the liabilities, the equity, the unclassified codes and both results.
 *
 * @param unclassified the sum of the codes without a type
 * @param earlierResult the income minus the expenses before the period
 * @param result the income minus the expenses in the period
 * @param suspectedClosingNumbers the account numbers of the equity codes that seem to have closing entries, but have no
 *     {@code closing} in the chart
 */
public record FinancialStatements(
    String ledger,
    List<Line> balanceSheet,
    List<Line> incomeStatement,
    BigDecimal assets,
    BigDecimal liabilities,
    BigDecimal equity,
    BigDecimal unclassified,
    BigDecimal earlierResult,
    BigDecimal income,
    BigDecimal expenses,
    BigDecimal result,
    List<String> suspectedClosingNumbers) {
  /** Creates statements without suspected closing entries. */
  public FinancialStatements(String ledger, List<Line> balanceSheet, List<Line> incomeStatement, BigDecimal assets,
      BigDecimal liabilities, BigDecimal equity, BigDecimal unclassified, BigDecimal earlierResult, BigDecimal income,
      BigDecimal expenses, BigDecimal result) {
    this(ledger, balanceSheet, incomeStatement, assets, liabilities, equity, unclassified, earlierResult, income, expenses,
        result, List.of());
  }

  /**
   * One account code. Assets and expenses are debits minus credits, and other types are credits minus debits.
   *
   * @param type the section: a type, or "unclassified". An overdraft on a liability is an asset, and the other way round.
   * @param depth the number of the code's ancestors. A code follows its parent.
   * @param amount the amount of the accounts with exactly this code
   * @param subtotal the amount plus the amounts of all codes below this code
   * @param number the code's account number in the chart, or else the code as text
   */
  public record Line(String type, int code, String name, int depth, BigDecimal amount, BigDecimal subtotal, String number) {
    /** Creates the line of a code without an account number. */
    public Line(String type, int code, String name, int depth, BigDecimal amount, BigDecimal subtotal) {
      this(type, code, name, depth, amount, subtotal, String.valueOf(code));
    }
  }

  static FinancialStatements decode(postingengine.v1.FinancialStatements message) {
    Function<String, BigDecimal> amount = digits -> new BigDecimal(new BigInteger(digits), message.getLedger().getScale());
    Function<FinancialLine, Line> decodeLine = line -> new Line(line.getType(), line.getCode(), line.getName(),
        line.getDepth(), amount.apply(line.getAmount()), amount.apply(line.getSubtotal()),
        line.getNumber().isEmpty() ? String.valueOf(line.getCode()) : line.getNumber());
    return new FinancialStatements(
        message.getLedger().getCode(),
        message.getBalanceSheetList().stream().map(decodeLine).toList(),
        message.getIncomeStatementList().stream().map(decodeLine).toList(),
        amount.apply(message.getAssets()),
        amount.apply(message.getLiabilities()),
        amount.apply(message.getEquity()),
        amount.apply(message.getUnclassified()),
        amount.apply(message.getEarlierResult()),
        amount.apply(message.getIncome()),
        amount.apply(message.getExpenses()),
        amount.apply(message.getResult()),
        List.copyOf(message.getSuspectedClosingNumbersList()));
  }
}

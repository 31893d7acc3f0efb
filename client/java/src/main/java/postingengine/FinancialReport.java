package postingengine;

import java.util.List;
import postingengine.v1.GetTotalsResponse;

/**
 * A trial balance and the statements that follow from it.
 *
 * @param statements the balance sheet and the income statement of each ledger
 */
public record FinancialReport(Totals trialBalance, List<FinancialStatements> statements) {
  static FinancialReport decode(GetTotalsResponse response) {
    return new FinancialReport(
        Totals.decode(response), response.getStatementsList().stream().map(FinancialStatements::decode).toList());
  }
}

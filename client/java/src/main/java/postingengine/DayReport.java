package postingengine;

import java.math.BigDecimal;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.TreeMap;
import java.util.function.Function;
import java.util.stream.Stream;
import postingengine.v1.DayLine;
import postingengine.v1.GroupDay;

/**
 * The report of a closed business day, which never changes.
 *
 * @param lines the trial balance, by ledger number and then by account code
 * @param isBalanced whether each ledger sums to zero, and the money in transit between groups does too
 * @param groups each group's counts, backdated transfers and audit hash, as gRPC messages in minor units
 */
public record DayReport(List<Line> lines, boolean isBalanced, List<GroupDay> groups) {
  /**
   * A day's amounts for one account code. Balances are credits minus debits.
   *
   * @param restatement the net amount that was booked later, with a value date in this day or before
   */
  public record Line(String ledger, int code, BigDecimal opening, BigDecimal debits, BigDecimal credits,
      BigDecimal closing, BigDecimal restatement) {

    private Line plus(Line other) {
      return new Line(ledger, code, opening.add(other.opening), debits.add(other.debits), credits.add(other.credits),
          closing.add(other.closing), restatement.add(other.restatement));
    }

    private boolean hasAmounts() {
      return Stream.of(opening, debits, credits, closing, restatement).anyMatch(amount -> amount.signum() != 0);
    }
  }

  static DayReport combine(List<GroupDay> groups, Function<Integer, Ledger> currentLedger) {
    Map<Integer, Ledger> ledgers = new HashMap<>(); // A ledger may have been renamed since that day.
    groups.forEach(group -> group.getLedgersList().forEach(row ->
        ledgers.putIfAbsent(row.getLedger(), new Ledger(row.getLedger(), row.getCode(), row.getScale()))));
    Map<Long, Line> lines = new TreeMap<>();
    Map<Map.Entry<Integer, Boolean>, BigDecimal> closingSums = new HashMap<>();
    for (DayLine row : groups.stream().flatMap(group -> group.getLinesList().stream()).toList()) {
      Ledger ledger = ledgers.computeIfAbsent(row.getLedger(), currentLedger);
      Line line = new Line(ledger.code(), row.getCode(), ledger.decode(row.getOpening()), ledger.decode(row.getDebits()),
          ledger.decode(row.getCredits()), ledger.decode(row.getClosing()), ledger.decode(row.getLater()));
      closingSums.merge(Map.entry(row.getLedger(), row.getInTransit()), line.closing(), BigDecimal::add);
      // The ledgers in which `posting-engine match` stores bank statements are not business activity.
      if (!row.getInTransit() && !ledger.code().endsWith("-STATEMENTS")) {
        lines.merge(Integer.toUnsignedLong(row.getLedger()) << 16 | row.getCode(), line, Line::plus);
      }
    }
    boolean isBalanced = closingSums.values().stream().allMatch(sum -> sum.signum() == 0);
    return new DayReport(lines.values().stream().filter(Line::hasAmounts).toList(), isBalanced, groups);
  }
}

package postingengine;

import java.math.BigDecimal;
import java.math.BigInteger;
import java.util.ArrayList;
import java.util.Comparator;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;

/**
 * Divides an amount into parts that add up exactly. Every client of the engine rounds the same way.
 *
 * <p>Each part is rounded down, and the remaining minor units go to the parts that lost the most, or to the earlier key
 * if two lost the same. Shares are therefore a list, such as {@code List.of(Map.entry(ann, BigDecimal.ONE))}, and not a
 * map, whose order can differ in a retry. The result iterates in the same order. It omits keys whose part is zero,
 * because a transfer of zero is invalid. Methods throw {@link InvalidRequestException} for an invalid argument.
 */
public final class Shares {
  private static final int SHARE_DIGITS_MAX = 80;
  private static final BigInteger HUNDRED_PERCENT = BigInteger.TEN.pow(SHARE_DIGITS_MAX + 2);

  private Shares() {}

  /** Divides an amount in proportion to the shares. The scale is the ledger's number of decimal places. */
  public static <K> Map<K, BigDecimal> split(BigDecimal amount, int scale, List<Map.Entry<K, BigDecimal>> shares) {
    return divide(amount, scale, parse("shares", shares));
  }

  /** Divides an amount by percentages. They must add up to 100 if remainderTo, which receives the rest, is null. */
  public static <K> Map<K, BigDecimal> splitByPercentages(
      BigDecimal amount, int scale, List<Map.Entry<K, BigDecimal>> percentages, K remainderTo) {
    Map<K, BigInteger> weights = parse("percentages", percentages);
    BigInteger remainder = HUNDRED_PERCENT.subtract(sum(weights.values()));
    if (remainder.signum() < 0 || remainder.signum() > 0 && remainderTo == null) {
      throw Fields.invalid("percentages", "must add up to 100, or to less if remainderTo is given", percentages);
    }
    if (remainderTo != null) {
      weights.merge(remainderTo, remainder, BigInteger::add);
    }
    return divide(amount, scale, weights);
  }

  static BigInteger sum(Iterable<BigInteger> numbers) {
    BigInteger total = BigInteger.ZERO;
    for (BigInteger number : numbers) {
      total = total.add(number);
    }
    return total;
  }

  static BigInteger toMinorUnits(String field, BigDecimal amount, int scale) {
    if (scale < 0 || scale > 38) {
      throw Fields.invalid("scale", "must be from 0 to 38", scale);
    }
    Ledger ledger = new Ledger(0, "the ledger", scale);
    return ledger.decode(ledger.encode(field, Fields.required(field, amount))).unscaledValue();
  }

  /** Converts shares to whole numbers of one very small unit. */
  private static <K> Map<K, BigInteger> parse(String field, List<Map.Entry<K, BigDecimal>> shares) {
    Map<K, BigInteger> weights = new LinkedHashMap<>();
    for (Map.Entry<K, BigDecimal> entry : shares) {
      BigDecimal share = Fields.required(field, entry.getValue());
      if (share.signum() < 0 || share.scale() > SHARE_DIGITS_MAX || share.precision() - SHARE_DIGITS_MAX > share.scale()) {
        throw Fields.invalid(field, "must not be negative, or have more than 80 digits on a side of the point", share);
      }
      if (weights.put(entry.getKey(), share.setScale(SHARE_DIGITS_MAX).unscaledValue()) != null) {
        throw Fields.invalid(field, "must name each key once", entry.getKey() + " twice");
      }
    }
    return weights;
  }

  private static <K> Map<K, BigDecimal> divide(BigDecimal amount, int scale, Map<K, BigInteger> weights) {
    BigInteger total = toMinorUnits("amount", amount, scale);
    BigInteger totalWeight = sum(weights.values());
    if (totalWeight.signum() == 0) {
      throw Fields.invalid("shares", "must have at least one value above zero", "none");
    }
    Map<K, BigInteger> units = new LinkedHashMap<>();
    weights.forEach((key, weight) -> units.put(key, total.multiply(weight).divide(totalWeight)));
    List<K> byLoss = new ArrayList<>(weights.keySet());
    byLoss.sort(Comparator.comparing(key -> total.multiply(weights.get(key)).mod(totalWeight).negate()));
    for (K key : byLoss.subList(0, total.subtract(sum(units.values())).intValueExact())) {
      units.merge(key, BigInteger.ONE, BigInteger::add);
    }
    units.values().removeIf(part -> part.signum() == 0);
    Map<K, BigDecimal> parts = new LinkedHashMap<>();
    units.forEach((key, part) -> parts.put(key, new BigDecimal(part, scale)));
    return parts;
  }
}

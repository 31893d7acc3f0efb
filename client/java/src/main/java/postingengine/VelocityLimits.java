package postingengine;

import java.math.BigDecimal;
import java.util.List;
import java.util.Optional;
import java.util.function.Consumer;
import java.util.stream.Stream;
import postingengine.v1.Limits;
import postingengine.v1.Uint128;

/** The most that one side of an account may move per payment, day and month. Null means no such limit. */
public record VelocityLimits(BigDecimal paymentMax, BigDecimal dayMax, BigDecimal monthMax) {
  /** A side without limits. */
  public static final VelocityLimits NONE = new VelocityLimits(null, null, null);

  /** Encodes the limits that replace the current ones, or returns nothing if neither has a limit. */
  Optional<Limits> encode(String field, Ledger ledger, VelocityLimits current) {
    Limits.Builder limits = Limits.newBuilder();
    List<Consumer<Uint128>> setters = List.of(limits::setPaymentMax, limits::setDayMax, limits::setMonthMax);
    for (int index = 0; index < setters.size(); index++) {
      if (toList().get(index) != null) {
        setters.get(index).accept(ledger.encode(field, toList().get(index)));
      } else if (current.toList().get(index) != null) {
        setters.get(index).accept(Ledger.NO_LIMIT);
      }
    }
    return equals(NONE) && current.equals(NONE) ? Optional.empty() : Optional.of(limits.build());
  }

  static VelocityLimits decode(Limits limits, Ledger ledger) {
    return new VelocityLimits(
        limits.hasPaymentMax() ? ledger.decode(limits.getPaymentMax()) : null,
        limits.hasDayMax() ? ledger.decode(limits.getDayMax()) : null,
        limits.hasMonthMax() ? ledger.decode(limits.getMonthMax()) : null);
  }

  /** Compares the amounts regardless of trailing zeros. */
  @Override
  public boolean equals(Object other) {
    return other instanceof VelocityLimits that && toList().equals(that.toList());
  }

  @Override
  public int hashCode() {
    return toList().hashCode();
  }

  private List<BigDecimal> toList() {
    return Stream.of(paymentMax, dayMax, monthMax).map(limit -> limit == null ? null : limit.stripTrailingZeros()).toList();
  }
}

package postingengine;

import java.math.BigDecimal;
import java.math.BigInteger;
import java.nio.ByteBuffer;
import postingengine.v1.Int128;
import postingengine.v1.Uint128;

/**
 * A currency or an asset.
 *
 * @param number the ledger's unsigned number in the gRPC API
 * @param code the ledger's name in this client, such as "EUR"
 * @param scale the number of decimal places
 */
public record Ledger(int number, String code, int scale) {
  /** Removes a limit in an account update. */
  static final Uint128 NO_LIMIT = Uint128.newBuilder().setLow(-1).setHigh(-1).build();

  private static final BigDecimal TWO_POWER_128 = new BigDecimal(BigInteger.ONE.shiftLeft(128));

  /** Converts major units to minor units. It never rounds. */
  Uint128 encode(String field, BigDecimal amount) {
    // Both checks come before the scaling, which would take very long for an extreme exponent.
    if (amount.signum() < 0 || amount.compareTo(TWO_POWER_128.movePointLeft(scale)) >= 0) {
      throw Fields.invalid(field, "must be from 0 to 2^128-1 minor units", amount);
    }
    BigDecimal stripped = amount.stripTrailingZeros();
    if (stripped.scale() > scale) {
      throw Fields.invalid(field, "must have at most " + scale + " decimal places in " + code, amount);
    }
    BigInteger units = stripped.setScale(scale).unscaledValue();
    return Uint128.newBuilder().setLow(units.longValue()).setHigh(units.shiftRight(64).longValue()).build();
  }

  /** Converts a balance, which may be negative, to minor units. It never rounds. */
  Int128 encodeBalance(String field, BigDecimal balance) {
    Uint128 magnitude = encode(field, balance.abs());
    if (magnitude.getHigh() < 0) {
      throw Fields.invalid(field, "must be between -2^127 and 2^127 minor units", balance);
    }
    BigInteger units = new BigInteger(balance.signum(), toBytes(magnitude.getHigh(), magnitude.getLow()));
    return Int128.newBuilder().setLow(units.longValue()).setHigh(units.shiftRight(64).longValue()).build();
  }

  BigDecimal decode(Uint128 amount) {
    return new BigDecimal(new BigInteger(1, toBytes(amount.getHigh(), amount.getLow())), scale);
  }

  BigDecimal decode(Int128 balance) {
    return new BigDecimal(new BigInteger(toBytes(balance.getHigh(), balance.getLow())), scale);
  }

  private static byte[] toBytes(long high, long low) {
    return ByteBuffer.allocate(16).putLong(high).putLong(low).array();
  }
}

package postingengine;

import com.google.protobuf.ByteString;
import java.math.BigDecimal;
import java.nio.ByteBuffer;
import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.time.Instant;
import java.util.Map;
import java.util.UUID;
import java.util.regex.Pattern;

/** Checks and converts the fields of requests and responses. Invalid values throw InvalidRequestException. */
final class Fields {
  private static final UUID NO_ID = new UUID(0, 0);
  private static final Instant TIME_MAX = Instant.ofEpochSecond(0, Long.MAX_VALUE);
  private static final Pattern DECIMAL = Pattern.compile("[0-9]{1,80}(\\.[0-9]{1,80})?");

  private Fields() {}

  static InvalidRequestException invalid(String field, String rule, Object value) {
    return new InvalidRequestException(Fault.ofInvalidField(field, field + " " + rule + "; got " + value));
  }

  static <T> T required(String field, T value) {
    if (value == null) {
      throw invalid(field, "is required", null);
    }
    return value;
  }

  static ByteString id(String field, UUID id) {
    if (required(field, id).equals(NO_ID)) {
      throw invalid(field, "must not be all zeros", id);
    }
    ByteBuffer bytes = ByteBuffer.allocate(16).putLong(id.getMostSignificantBits());
    return ByteString.copyFrom(bytes.putLong(id.getLeastSignificantBits()).array());
  }

  /** Rejects unpaired surrogates, which protobuf would replace silently. The engine checks the rest. */
  static String text(String field, String text) {
    if (!StandardCharsets.UTF_8.newEncoder().canEncode(required(field, text))) {
      throw invalid(field, "must not have an unpaired surrogate", text);
    }
    return text;
  }

  /** Rejects an empty reason, which the engine would read as "no block". */
  static String blockReason(String field, String reason) {
    if (text(field, reason).isEmpty()) {
      throw invalid(field, "must give a reason for the block", "an empty text");
    }
    return reason;
  }

  /** Rejects an empty name of an owner or a caller, which the engine would read as "none" or "any". */
  static String name(String field, String name) {
    if (text(field, name).isEmpty()) {
      throw invalid(field, "must be a name", "an empty text");
    }
    return name;
  }

  static Map<String, String> metadata(Map<String, String> pairs) {
    required("metadata", pairs).forEach((key, value) -> {
      text("metadata", key);
      text("metadata", value);
    });
    return pairs;
  }

  static BigDecimal decimal(String field, String text) {
    if (!DECIMAL.matcher(required(field, text)).matches()) {
      throw invalid(field, "must be digits with an optional decimal point, such as 12.50", text);
    }
    return new BigDecimal(text);
  }

  static int code(int code) {
    if (code < 0 || code > 0xFFFF) {
      throw invalid("code", "must be from 0 to 65535", code);
    }
    return code;
  }

  /** Rejects fractions, because rounding down could turn a short expiry into "never". */
  static int seconds(String field, Duration duration) {
    if (required(field, duration).getNano() != 0 || duration.getSeconds() >>> 32 != 0) {
      throw invalid(field, "must be whole seconds from 0 to 2^32-1", duration);
    }
    return (int) duration.getSeconds();
  }

  /** Returns nanoseconds since 1970. */
  static long time(String field, Instant time) {
    if (required(field, time).isBefore(Instant.EPOCH) || time.isAfter(TIME_MAX)) {
      throw invalid(field, "must be from 1970 to 2262", time);
    }
    return time.getEpochSecond() * 1_000_000_000L + time.getNano();
  }

  /** Returns null for 0, which means "none". */
  static Instant decodeTime(long nanoseconds) {
    return nanoseconds == 0 ? null : Instant.ofEpochSecond(0, nanoseconds);
  }

  /** Returns null for no bytes or all zeros, which mean "none". */
  static UUID decodeId(ByteString bytes) {
    UUID id = bytes.isEmpty() ? NO_ID : Ids.ofBytes(bytes.toByteArray());
    return id.equals(NO_ID) ? null : id;
  }

  /** Returns null for a text reference, because the bytes are then only a digest of the text. */
  static UUID decodeReferenceId(ByteString bytes, String text) {
    return text.isEmpty() ? decodeId(bytes) : null;
  }
}

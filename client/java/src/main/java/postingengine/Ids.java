package postingengine;

import java.nio.ByteBuffer;
import java.nio.charset.StandardCharsets;
import java.security.SecureRandom;
import java.text.Normalizer;
import java.util.ArrayList;
import java.util.HexFormat;
import java.util.List;
import java.util.UUID;
import java.util.regex.Pattern;

/** Creates the ids of accounts and transfers. Any other UUID except all zeros is a valid id too. */
public final class Ids {
  private static final String NAME_PREFIX = "name:";
  private static final String KEY_PREFIX = "key:";
  private static final String KEY_SEPARATOR = "~";
  private static final String KEY_MARKER = "2ace-b1";
  private static final Pattern HEX_ID =
      Pattern.compile("\\p{XDigit}{32}|\\p{XDigit}{8}(-\\p{XDigit}{4}){3}-\\p{XDigit}{12}");
  private static final SecureRandom RANDOM = new SecureRandom();

  private static UUID newestId = new UUID(0, 0);

  private Ids() {}

  /**
   * Returns a new time-ordered id, a UUID of version 7. Ids ascend within a process, even if the clock is set back.
   *
   * <p>Store the id before you post with it, because a retry with another id can move the money twice.
   */
  public static synchronized UUID newId() {
    long nowMs = System.currentTimeMillis();
    if (nowMs > newestId.getMostSignificantBits() >>> 16) {
      // The bit after the variant stays clear, to leave room for incrementing.
      newestId = new UUID(nowMs << 16 | 0x7000 | RANDOM.nextInt(0x1000), 1L << 63 | RANDOM.nextLong() >>> 3);
    } else {
      newestId = new UUID(newestId.getMostSignificantBits(), newestId.getLeastSignificantBits() + 1);
    }
    return newestId;
  }

  /**
   * Returns the permanent id of a name. Every client computes the same id, which the command line writes as name:NAME.
   *
   * @throws InvalidRequestException if the name is empty, begins or ends with white space, or begins with "name:"
   */
  public static UUID ofName(String name) {
    if (requireTrimmed("name", name).startsWith(NAME_PREFIX)) {
      throw Fields.invalid("name", "must not begin with the command line's prefix " + NAME_PREFIX, name);
    }
    byte[] text = Normalizer.normalize(name, Normalizer.Form.NFC).getBytes(StandardCharsets.UTF_8);
    byte[] digest = Blake2b.digest128(text, "posting-engine");
    digest[6] = (byte) (digest[6] & 0x0F | 0x80);
    digest[8] = (byte) (digest[8] & 0x3F | 0x80);
    return ofBytes(digest);
  }

  /**
   * Returns the permanent id that the command line writes as key:KEY~NAME. Accounts whose ids have the same placement
   * key, such as a customer's number, are in the same group.
   *
   * @throws InvalidRequestException if the key or the name is not a valid name, or if the key contains "~"
   */
  public static UUID ofKeyedName(String key, String name) {
    if (requireTrimmed("key", key).contains(KEY_SEPARATOR)) {
      throw Fields.invalid("key", "must not contain " + KEY_SEPARATOR, key);
    }
    ofName(name); // Throws if the name is invalid.
    String keyDigits = ofName(key).toString().substring(9, 14);
    String unmarked = ofName(key + KEY_SEPARATOR + name).toString();
    return UUID.fromString(unmarked.substring(0, 9) + keyDigits + KEY_MARKER + unmarked.substring(21));
  }

  /**
   * Returns the id of the leg of an order that a label names, such as "fee". Every client derives the same id.
   * It never has a placement key; {@link #idFor} keeps the order's key.
   *
   * @throws InvalidRequestException if the label is empty, or begins or ends with white space
   */
  public static UUID ofLeg(UUID order, String label) {
    Fields.id("order", order);
    return ofName(order + "/" + requireTrimmed("label", label));
  }

  /**
   * Returns the permanent id that a label names within a parent, with the parent's placement key. Use
   * {@code idFor(payer, "order-17")} for a payment, and {@code idFor(payment, "fee")} for its further legs. The payer's
   * group can check such ids without another group.
   *
   * @throws InvalidRequestException if the parent has no placement key, or the label is invalid
   */
  public static UUID idFor(UUID parent, String label) {
    if (!hasPlacementKey(Fields.required("id", parent))) {
      throw Fields.invalid("id", "must have a placement key, as key:KEY~NAME has, to pass it on", parent);
    }
    return copyPlacementKey(parent, ofLeg(parent, label));
  }

  /**
   * Returns a chain's legs with the placement key of the first id: leg k gets the id {@code idFor(first id, "k")}. Use it
   * on the result of newPaymentFrom, newCommitFrom, newReleaseFrom or {@link Refunds#inProportion}. A retry must use it
   * too, or it gets a conflict.
   *
   * @throws InvalidRequestException if there are several legs and the first id has no placement key
   */
  public static List<Transfer> keyLegs(List<Transfer> legs) {
    List<Transfer> keyed = new ArrayList<>();
    for (Transfer leg : Fields.required("legs", legs)) {
      keyed.add(keyed.isEmpty() ? leg : leg.asLeg(idFor(keyed.get(0).id(), String.valueOf(keyed.size())), leg.debit()));
    }
    return keyed;
  }

  static boolean hasPlacementKey(UUID id) {
    return id.toString().startsWith(KEY_MARKER, 14);
  }

  /** Returns a random id with the placement key of an account. */
  static UUID newKeyedId(UUID account) {
    return copyPlacementKey(account, new UUID(RANDOM.nextLong(), RANDOM.nextLong()));
  }

  private static UUID copyPlacementKey(UUID keyedId, UUID digest) {
    String digits = digest.toString();
    return UUID.fromString(digits.substring(0, 9) + keyedId.toString().substring(9, 21) + digits.substring(21));
  }

  /**
   * Parses a UUID, 32 hexadecimal digits, name:NAME or key:KEY~NAME.
   *
   * @throws InvalidRequestException if the text has none of these forms
   */
  public static UUID parse(String text) {
    if (Fields.required("id", text).startsWith(NAME_PREFIX)) {
      return ofName(text.substring(NAME_PREFIX.length()));
    }
    int separator = text.indexOf(KEY_SEPARATOR);
    if (text.startsWith(KEY_PREFIX) && separator >= 0) {
      return ofKeyedName(text.substring(KEY_PREFIX.length(), separator), text.substring(separator + 1));
    }
    if (!HEX_ID.matcher(text).matches()) {
      throw Fields.invalid("id", "must be a UUID, 32 hexadecimal digits, name:TEXT or key:KEY~TEXT", text);
    }
    return ofBytes(HexFormat.of().parseHex(text.replace("-", "")));
  }

  static UUID ofBytes(byte[] bytes) {
    ByteBuffer buffer = ByteBuffer.wrap(bytes);
    return new UUID(buffer.getLong(), buffer.getLong());
  }

  private static String requireTrimmed(String field, String text) {
    if (Fields.text(field, text).isEmpty() || isSpace(text.charAt(0)) || isSpace(text.charAt(text.length() - 1))) {
      throw Fields.invalid(field, "must not be empty, or begin or end with white space", '"' + text + '"');
    }
    return text;
  }

  /** Includes non-breaking spaces and U+0085, because the other clients count them as white space. */
  private static boolean isSpace(char character) {
    return Character.isWhitespace(character) || Character.isSpaceChar(character) || character == 0x85;
  }
}

package postingengine;

import java.util.Arrays;
import java.util.UUID;

/**
 * Maps ids to groups. The Python client's sending/routes.py has the same hashes, and its wire package gives the format
 * of the header.
 *
 * @param groupOfSlot the position of each slot's group in the header
 */
record Placement(long seed, boolean usesFirstHash, boolean hasKeys, int[] groupOfSlot) {
  private static final int SLOT_BITS = 12;
  /** Bounds the search for an id in a group with very few slots. */
  private static final int ID_ATTEMPTS_MAX = 256;
  private static final long MIX_1 = 0x9E3779B97F4A7C15L;
  private static final long MIX_2 = 0xC2B2AE3D27D4EB4FL;
  private static final long MIX_3 = 0xA0761D6478BD642FL;
  private static final long MIX_4 = 0xE7037ED1A0B428DBL;

  /** Returns null if this client cannot use the placement. Without a header, no ids are claimed, as in one group. */
  static Placement parse(String header, boolean hasKeys) {
    if (header == null) {
      return new Placement(0, false, false, new int[1 << SLOT_BITS]);
    }
    String[] fields = header.split(" ");
    if (fields.length < 5 || !fields[3].matches("[12]")) {
      return null;
    }
    try {
      int[] groupOfSlot = new int[1 << SLOT_BITS];
      for (int group = 4; group < fields.length; group++) {
        for (String range : fields[group].split("/")[1].split(",")) {
          String[] bounds = range.split("-");
          Arrays.fill(groupOfSlot, Integer.parseInt(bounds[0]), Integer.parseInt(bounds[1]) + 1, group);
        }
      }
      return new Placement(Long.parseUnsignedLong(fields[2]), fields[3].equals("1"), hasKeys, groupOfSlot);
    } catch (IllegalArgumentException | IndexOutOfBoundsException malformed) {
      return null;
    }
  }

  /** Returns a new time-ordered id that hashes to an account's group. It tries one id per group on average. */
  UUID generateId(UUID account) {
    int group = locate(account);
    UUID id = Ids.newId();
    for (int attempt = 0; attempt < ID_ATTEMPTS_MAX && locate(id) != group; attempt++) {
      id = Ids.newId();
    }
    return id;
  }

  private int locate(UUID id) {
    long low = Long.reverseBytes(id.getMostSignificantBits());
    long high = Long.reverseBytes(id.getLeastSignificantBits());
    if (hasKeys && low >>> 48 == 0xCE2A && (high & 0xFF) == 0xB1) { // The id has a placement key.
      low >>>= 32;
      high &= 0xFF;
    }
    long hash;
    if (usesFirstHash) {
      hash = (low ^ seed ^ (high ^ seed >>> 32) * MIX_2) * MIX_1;
      hash = (hash ^ hash >>> 32) * MIX_2;
      hash = (hash ^ hash >>> 29) * MIX_1;
    } else {
      hash = multiplyAndFold(multiplyAndFold(low ^ seed ^ MIX_3, high ^ seed * MIX_1 ^ MIX_4) ^ seed, MIX_2);
    }
    return groupOfSlot[(int) (hash >>> 64 - SLOT_BITS)];
  }

  /** Combines both halves of an unsigned product. Java 17 has only the signed upper half. */
  private static long multiplyAndFold(long first, long second) {
    return first * second ^ Math.multiplyHigh(first, second) + (first >> 63 & second) + (second >> 63 & first);
  }
}

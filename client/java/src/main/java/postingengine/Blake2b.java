package postingengine;

import java.nio.ByteBuffer;
import java.nio.ByteOrder;
import java.nio.charset.StandardCharsets;
import java.util.Arrays;

/** Computes 16-byte BLAKE2b digests (RFC 7693) with a personalization string. The JDK does not include BLAKE2b. */
final class Blake2b {
  private static final int BLOCK_BYTES = 128;
  private static final int DIGEST_BYTES = 16;
  private static final int ROUNDS = 12;
  private static final long[] INITIAL_STATE = {
    0x6a09e667f3bcc908L, 0xbb67ae8584caa73bL, 0x3c6ef372fe94f82bL, 0xa54ff53a5f1d36f1L,
    0x510e527fade682d1L, 0x9b05688c2b3e6c1fL, 0x1f83d9abfb41bd6bL, 0x5be0cd19137e2179L,
  };
  /** The order in which each round reads the words of a block. */
  private static final int[][] SCHEDULE = {
    {0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15},
    {14, 10, 4, 8, 9, 15, 13, 6, 1, 12, 0, 2, 11, 7, 5, 3},
    {11, 8, 12, 0, 5, 2, 15, 13, 10, 14, 3, 6, 7, 1, 9, 4},
    {7, 9, 3, 1, 13, 12, 11, 14, 2, 6, 5, 10, 4, 0, 15, 8},
    {9, 0, 5, 7, 2, 4, 10, 15, 14, 1, 11, 12, 6, 8, 3, 13},
    {2, 12, 6, 10, 0, 11, 8, 3, 4, 13, 7, 5, 15, 14, 1, 9},
    {12, 5, 1, 15, 14, 13, 4, 10, 0, 7, 6, 3, 9, 2, 8, 11},
    {13, 11, 7, 14, 12, 1, 3, 9, 5, 0, 15, 4, 8, 6, 2, 10},
    {6, 15, 14, 9, 11, 3, 0, 8, 12, 2, 13, 7, 1, 4, 10, 5},
    {10, 2, 8, 4, 7, 6, 1, 5, 15, 11, 9, 14, 3, 12, 13, 0},
  };
  /** The four state words that each step of a round mixes: first the columns, then the diagonals. */
  private static final int[][] LANES = {
    {0, 4, 8, 12}, {1, 5, 9, 13}, {2, 6, 10, 14}, {3, 7, 11, 15},
    {0, 5, 10, 15}, {1, 6, 11, 12}, {2, 7, 8, 13}, {3, 4, 9, 14},
  };

  private Blake2b() {}

  /** Returns the unkeyed digest of the data. The personalization has at most 16 ASCII characters. */
  static byte[] digest128(byte[] data, String personalization) {
    ByteBuffer padded = littleEndian(Arrays.copyOf(personalization.getBytes(StandardCharsets.US_ASCII), 16));
    long[] state = INITIAL_STATE.clone();
    state[0] ^= 0x01010000 | DIGEST_BYTES; // A fanout and a depth of 1 select sequential hashing.
    state[6] ^= padded.getLong();
    state[7] ^= padded.getLong();
    int hashedBytes = 0;
    do {
      ByteBuffer block = littleEndian(Arrays.copyOfRange(data, hashedBytes, hashedBytes + BLOCK_BYTES));
      hashedBytes = Math.min(hashedBytes + BLOCK_BYTES, data.length);
      compress(state, block, hashedBytes, hashedBytes == data.length);
    } while (hashedBytes < data.length);
    return littleEndian(new byte[DIGEST_BYTES]).putLong(state[0]).putLong(state[1]).array();
  }

  private static void compress(long[] state, ByteBuffer block, long hashedBytes, boolean isLast) {
    long[] work = Arrays.copyOf(state, 16);
    System.arraycopy(INITIAL_STATE, 0, work, 8, 8);
    work[12] ^= hashedBytes;
    if (isLast) {
      work[14] = ~work[14];
    }
    for (int round = 0; round < ROUNDS; round++) {
      int[] order = SCHEDULE[round % SCHEDULE.length];
      for (int step = 0; step < LANES.length; step++) {
        mix(work, LANES[step], block.getLong(8 * order[2 * step]), 32, 24);
        mix(work, LANES[step], block.getLong(8 * order[2 * step + 1]), 16, 63);
      }
    }
    for (int index = 0; index < state.length; index++) {
      state[index] ^= work[index] ^ work[index + 8];
    }
  }

  private static void mix(long[] work, int[] lane, long word, int firstRotation, int secondRotation) {
    work[lane[0]] += work[lane[1]] + word;
    work[lane[3]] = Long.rotateRight(work[lane[3]] ^ work[lane[0]], firstRotation);
    work[lane[2]] += work[lane[3]];
    work[lane[1]] = Long.rotateRight(work[lane[1]] ^ work[lane[2]], secondRotation);
  }

  private static ByteBuffer littleEndian(byte[] bytes) {
    return ByteBuffer.wrap(bytes).order(ByteOrder.LITTLE_ENDIAN);
  }
}

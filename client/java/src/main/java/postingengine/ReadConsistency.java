package postingengine;

import postingengine.v1.Consistency;

/** How up to date a read must be. */
public enum ReadConsistency {
  /** Includes every write that was acknowledged before the read. This is the default. */
  LINEARIZABLE,
  /** Returns one replica's current state, even if its group has no leader. */
  STALE,
  /** Like STALE, but {@link PostingClient#getBalance} also leaves out the unavailable buckets of a split account. */
  PARTIAL;

  Consistency encode() {
    return this == LINEARIZABLE
        ? Consistency.getDefaultInstance()
        : Consistency.newBuilder().setStale(Consistency.Stale.getDefaultInstance()).build();
  }
}

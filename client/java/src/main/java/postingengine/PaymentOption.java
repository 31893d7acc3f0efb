package postingengine;

/** An option of a call that posts payments. */
public enum PaymentOption {
  /**
   * Returns the results that the payments would have now, and stores nothing, so a refusal does not use up the id. It
   * needs the role "read" for every account.
   */
  DRY_RUN,
  /** Sets the balances of each leg, which needs the role "read". */
  WITH_BALANCES
}

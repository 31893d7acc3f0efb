package postingengine;

import postingengine.v1.Outcome;

/** Classifies outcomes by number, which also works for outcomes that a newer engine added. */
final class Outcomes {
  private Outcomes() {}

  static boolean tookEffect(int outcome) {
    return 1 <= outcome && outcome <= 9;
  }

  static boolean isConflict(int outcome) {
    return 10 <= outcome && outcome <= 39;
  }

  static Outcome decode(int outcome) {
    Outcome known = Outcome.forNumber(outcome);
    return known == null ? Outcome.UNRECOGNIZED : known;
  }
}

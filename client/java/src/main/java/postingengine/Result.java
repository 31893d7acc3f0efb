package postingengine;

import java.time.Instant;
import java.util.UUID;
import postingengine.v1.Outcome;

/**
 * The result of one transfer, or of creating one account.
 *
 * @param id the id of the request
 * @param outcome the permanent outcome, or OUTCOME_UNSPECIFIED if the request has none yet
 * @param replayed whether an earlier, identical request produced the outcome, so that nothing was applied again. The
 *     earlier request can be an attempt of the same call whose response was lost.
 * @param bookedAt the booking time, or null if there is none
 * @param error the reason that the request did not take effect or has an unknown outcome, or null after a success
 */
public record Result(UUID id, Outcome outcome, boolean replayed, Instant bookedAt, PostingException error) {
  /** Returns whether the request is known to have taken effect. */
  public boolean tookEffect() {
    return error == null;
  }

  /** Returns this result if the request took effect, and throws its error otherwise. */
  public Result orThrow() {
    if (error != null) {
      throw error;
    }
    return this;
  }
}

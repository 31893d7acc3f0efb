package postingengine;

import java.time.Instant;
import java.util.UUID;
import postingengine.v1.AnnotationOutcome;

/**
 * The permanent outcome of one {@link AnnotationChange}.
 *
 * @param id the id of the change
 * @param replayed whether an earlier, identical change produced the outcome
 * @param version the transfer's annotationsVersion right after the outcome, or 0 for a conflict
 * @param changedAt the time of the outcome, or null for a conflict
 */
public record AnnotationResult(UUID id, AnnotationOutcome outcome, boolean replayed, long version, Instant changedAt) {
  /** Returns whether the change took effect, now or earlier. */
  public boolean tookEffect() {
    return outcome == AnnotationOutcome.ANNOTATION_OUTCOME_APPLIED;
  }

  /** Returns this result if the change took effect, and throws an {@link AnnotationRefusedException} otherwise. */
  public AnnotationResult orThrow() {
    if (!tookEffect()) {
      throw new AnnotationRefusedException(this);
    }
    return this;
  }

  static AnnotationResult decode(UUID id, postingengine.v1.AnnotationResult result) {
    return new AnnotationResult(id, result.getOutcome(), result.getReplayed(),
        Integer.toUnsignedLong(result.getVersion()), Fields.decodeTime(result.getTimestamp()));
  }
}

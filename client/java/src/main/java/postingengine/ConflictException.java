package postingengine;

import java.util.UUID;
import postingengine.v1.Outcome;

/**
 * The id was already used for a request with different fields. This request changed nothing, but the first use of
 * the id may have moved money.
 */
public final class ConflictException extends OutcomeException {
  private static final long serialVersionUID = 1;

  ConflictException(UUID id, Outcome outcome) {
    super(id, outcome);
  }
}

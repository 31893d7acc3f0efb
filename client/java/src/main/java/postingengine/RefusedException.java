package postingengine;

import java.util.UUID;
import postingengine.v1.Outcome;

/**
 * The engine refused the request, for example for insufficient funds. No money moved. The refusal is permanent for the
 * id, so another try needs a new id.
 */
public final class RefusedException extends OutcomeException {
  private static final long serialVersionUID = 1;

  RefusedException(UUID id, Outcome outcome) {
    super(id, outcome);
  }
}

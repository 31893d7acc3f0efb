package postingengine;

import java.util.List;
import java.util.UUID;
import postingengine.v1.Outcome;

/** The base class of refusals and conflicts: the engine gave a final outcome, and the request had no effect. */
public abstract class OutcomeException extends PostingException {
  private static final long serialVersionUID = 1;

  private final UUID id;
  private final Outcome outcome;
  private transient List<Result> results;

  OutcomeException(UUID id, Outcome outcome) {
    super(id + ": " + outcome.name().replaceFirst("^OUTCOME_", ""));
    this.id = id;
    this.outcome = outcome;
  }

  /** Returns the id of the request. For a chain, it is the leg that caused the refusal. */
  public UUID id() {
    return id;
  }

  /** Returns the reason, such as OUTCOME_INSUFFICIENT_FUNDS. It is UNRECOGNIZED if a newer engine added it. */
  public Outcome outcome() {
    return outcome;
  }

  /** Returns the results of the call that threw this exception: one for a transfer, or one per leg of a chain. */
  public List<Result> results() {
    return results == null ? List.of() : results;
  }

  void setResults(List<Result> callResults) {
    results = callResults;
  }
}

package postingengine;

import io.grpc.Status.Code;
import java.time.Instant;
import java.util.List;
import java.util.UUID;
import postingengine.v1.Outcome;

/** Builds the results and exceptions for a subclass or mock of {@link PostingClient} in unit tests. */
public final class FakeResults {
  private FakeResults() {}

  /** Returns the result of a transfer that has just moved its amount. */
  public static Result posted(Transfer transfer) {
    return new Result(
        transfer.id(), Outcome.OUTCOME_POSTED, false, Instant.now(), null, transfer.amount().orElse(null), null, null, null);
  }

  /** Returns a RefusedException or a ConflictException, depending on the outcome. */
  public static OutcomeException rejected(UUID id, Outcome outcome) {
    OutcomeException error =
        Outcomes.isConflict(outcome.getNumber()) ? new ConflictException(id, outcome) : new RefusedException(id, outcome);
    error.setResults(List.of(new Result(id, outcome, false, Instant.now(), error)));
    return error;
  }

  /** Returns the exception of requests that may have taken effect. */
  public static OutcomeUnknownException outcomeUnknown(UUID... ids) {
    return new OutcomeUnknownException(new Fault(Code.DEADLINE_EXCEEDED, "no response arrived", null), List.of(ids));
  }

  /** Returns the exception of a call that had no effect, such as an UnavailableException for UNAVAILABLE. */
  public static PostingException failed(Code code, String message) {
    Fault fault = new Fault(code, message, null);
    fault.reason = code.name();
    return fault.toException(List.of());
  }
}

package postingengine;

import java.util.OptionalInt;

/** The base class of all errors of the client. Only after an {@link OutcomeUnknownException} may money have moved. */
public abstract class PostingException extends RuntimeException {
  private static final long serialVersionUID = 1;

  private final String reason;
  private final String field;
  private int item;

  PostingException(String message) {
    this(message, Fault.ofInvalidField("", message));
  }

  PostingException(String message, Fault fault) {
    super(message, fault.getCause());
    reason = fault.reason;
    field = fault.field;
    item = fault.item;
  }

  /** Returns the engine's error reason in UPPER_SNAKE_CASE, or "" if the engine gave none. */
  public String reason() {
    return reason;
  }

  /** Returns the name of the invalid field in the gRPC API, or "". */
  public String field() {
    return field;
  }

  /** Returns the index of the failed item in its batch or chain, if the error is about one item. */
  public OptionalInt item() {
    return item < 0 ? OptionalInt.empty() : OptionalInt.of(item);
  }

  @Override
  public String getMessage() {
    return (item > 0 ? "item " + item + ": " : "") + super.getMessage();
  }

  PostingException atItem(int index) {
    item = index;
    return this;
  }
}

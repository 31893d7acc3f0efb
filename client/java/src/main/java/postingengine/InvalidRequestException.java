package postingengine;

/** The request moved no money and cannot succeed unchanged. {@link #field} names the invalid field, if there is one. */
public final class InvalidRequestException extends PostingException {
  private static final long serialVersionUID = 1;

  InvalidRequestException(Fault fault) {
    super(fault.getMessage(), fault);
  }
}

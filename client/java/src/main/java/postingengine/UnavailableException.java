package postingengine;

/** This call had no effect, because no server handled it in time. Retry with the same id. */
public final class UnavailableException extends PostingException {
  private static final long serialVersionUID = 1;

  UnavailableException(Fault fault) {
    super(fault.getMessage(), fault);
  }
}

package postingengine;

/** The account of a statement, or the transfer to reverse, does not exist. */
public final class NotFoundException extends PostingException {
  private static final long serialVersionUID = 1;

  NotFoundException(Fault fault) {
    super(fault.getMessage(), fault);
  }
}

package postingengine;

/** The caller is not authenticated or is missing a role. This call had no effect. */
public final class NotAllowedException extends PostingException {
  private static final long serialVersionUID = 1;

  NotAllowedException(Fault fault) {
    super(fault.getMessage(), fault);
  }
}

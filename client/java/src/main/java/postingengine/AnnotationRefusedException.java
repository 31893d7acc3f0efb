package postingengine;

/** The engine refused an {@link AnnotationChange}, or its id belongs to another change. Another try needs a new id. */
public final class AnnotationRefusedException extends PostingException {
  private static final long serialVersionUID = 1;

  private final transient AnnotationResult result;

  AnnotationRefusedException(AnnotationResult result) {
    super(result.id() + ": " + result.outcome().name().replaceFirst("^ANNOTATION_OUTCOME_", ""));
    this.result = result;
  }

  /** Returns the outcome, such as ANNOTATION_OUTCOME_VERSION_DIFFERS, with the transfer's version. */
  public AnnotationResult result() {
    return result;
  }
}

package postingengine;

import java.util.List;
import java.util.UUID;

/** The money may have moved. Send the same request with the same id again, and the money moves at most once. */
public final class OutcomeUnknownException extends PostingException {
  private static final long serialVersionUID = 1;
  private static final int IDS_IN_MESSAGE_MAX = 3;

  final Fault fault;
  private final UUID[] ids;

  OutcomeUnknownException(Fault fault, List<UUID> ids) {
    super(fault.getMessage() + "; the request may have taken effect: send it again with the same id " + format(ids),
        fault);
    this.fault = fault;
    this.ids = ids.toArray(UUID[]::new);
  }

  /** Returns the ids of the requests to send again. */
  public List<UUID> ids() {
    return List.of(ids);
  }

  private static String format(List<UUID> ids) {
    int omitted = ids.size() - IDS_IN_MESSAGE_MAX;
    return omitted > 0 ? ids.subList(0, IDS_IN_MESSAGE_MAX) + " and " + omitted + " more" : ids.toString();
  }
}

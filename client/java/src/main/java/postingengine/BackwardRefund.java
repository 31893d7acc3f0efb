package postingengine;

import java.util.ArrayList;
import java.util.List;
import java.util.function.Function;
import java.util.function.Supplier;

/** Reversals that continue after the earlier refunds of a chain, one of which may be their own first attempt. */
@SuppressWarnings("serial")
final class BackwardRefund extends ArrayList<Transfer> {
  private final List<Transfer> built;
  private final Function<List<StoredTransfer>, List<Transfer>> build;

  /** The function returns the reversals for the stored legs of an earlier attempt, or for null. */
  BackwardRefund(Function<List<StoredTransfer>, List<Transfer>> build) {
    super(build.apply(null));
    this.built = List.copyOf(this);
    this.build = build;
  }

  /** Returns the reversals of the stored attempt if it is the same refund with other legs, or else throws the error. */
  List<Transfer> repeat(OutcomeException error, Supplier<List<StoredTransfer>> readEarlierAttempt) {
    if (equals(built) && error.results().stream().anyMatch(result -> result.error() instanceof ConflictException)) {
      List<Transfer> reversals = build.apply(readEarlierAttempt.get());
      if (!reversals.equals(built)) {
        return reversals;
      }
    }
    throw error;
  }
}

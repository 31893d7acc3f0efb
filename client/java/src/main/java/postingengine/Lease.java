package postingengine;

import static java.util.concurrent.TimeUnit.SECONDS;

import io.grpc.Context;
import io.grpc.Deadline;
import java.util.ArrayList;
import java.util.List;
import postingengine.v1.GroupPosition;
import postingengine.v1.KeepPlaceRequest;
import postingengine.v1.SubscriptionAction;

/** One instance's lease on a named subscription. A background thread saves the cursor and renews the lease. */
final class Lease implements AutoCloseable {
  static final String TAKEN = "SUBSCRIPTION_TAKEN";
  static final long INTERVAL_MS = 1000;
  /** This is shorter than the 10 seconds after which servers revoke a lease. */
  private static final long CALL_TIMEOUT_S = 8;

  private final Calls calls;
  private final KeepPlaceRequest identity;
  private volatile Cursor stored;
  /** The cursor up to which the events are processed, or null. */
  private volatile String processed;
  private volatile Fault failure;
  private volatile boolean isClosed;

  /** Acquires the lease. Throws a fault with the reason TAKEN while another instance holds it. */
  Lease(Calls calls, KeepPlaceRequest identity) throws Fault {
    this.calls = calls;
    this.identity = identity;
    stored = call(SubscriptionAction.SUBSCRIPTION_ACTION_TAKE, List.of());
    Thread renewal = new Thread(Context.current().fork().wrap(this::renew), "postingengine-lease");
    renewal.setDaemon(true);
    renewal.start();
  }

  Cursor stored() {
    return stored;
  }

  void markProcessed(String cursor) {
    processed = cursor;
  }

  /** Marks a cursor as processed. A new group's start is stored at once, before its events are processed. */
  void advanceTo(Cursor cursor) throws Fault {
    markProcessed(cursor.toString());
    if (cursor.positions().size() > stored.positions().size()) {
      save(SubscriptionAction.SUBSCRIPTION_ACTION_KEEP);
    }
  }

  /** Returns the fault that has ended the lease, or null. */
  Fault failure() {
    return failure;
  }

  /** Saves the cursor and releases the lease, even if the thread is interrupted. */
  @Override
  public synchronized void close() {
    boolean wasInterrupted = Thread.interrupted();
    try {
      save(SubscriptionAction.SUBSCRIPTION_ACTION_LEAVE);
    } catch (Fault fault) {
      failure = fault; // The lease expires, and the next instance receives a few events again.
    } finally {
      isClosed = true;
      if (wasInterrupted) {
        Thread.currentThread().interrupt();
      }
    }
  }

  private void renew() {
    while (failure == null && !isClosed && calls.pause(INTERVAL_MS)) {
      try {
        save(SubscriptionAction.SUBSCRIPTION_ACTION_KEEP);
      } catch (Fault fault) {
        failure = fault.isTransient() ? null : fault;
      }
    }
  }

  /** Stores the positions that have changed, or all positions if the subscription was deleted. */
  private synchronized void save(SubscriptionAction action) throws Fault {
    if (isClosed || failure != null) {
      return;
    }
    // The first group reveals a deletion only in a call that sends it no position.
    if (call(SubscriptionAction.SUBSCRIPTION_ACTION_KEEP, List.of()).positions().isEmpty()) {
      stored = Cursor.EMPTY;
    }
    List<GroupPosition> changed = new ArrayList<>(processed == null ? List.of() : Cursor.parse(processed).positions());
    changed.removeAll(stored.positions());
    if (!changed.isEmpty() || action == SubscriptionAction.SUBSCRIPTION_ACTION_LEAVE) {
      call(action, changed);
      stored = stored.advancedTo(changed);
    }
  }

  private Cursor call(SubscriptionAction action, List<GroupPosition> positions) throws Fault {
    KeepPlaceRequest request = identity.toBuilder().setAction(action).addAllPlaces(positions).build();
    Deadline deadline = Deadline.after(CALL_TIMEOUT_S, SECONDS);
    return Cursor.EMPTY.advancedTo(calls.retry(deadline, attempt -> attempt.call(Methods.KEEP_PLACE, request)).getPlacesList());
  }
}

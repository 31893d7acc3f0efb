package postingengine;

import io.grpc.CallOptions;
import io.grpc.ClientCall;
import io.grpc.Deadline;
import io.grpc.Metadata;
import io.grpc.Status;
import java.util.ArrayDeque;
import java.util.Iterator;
import java.util.List;
import java.util.NoSuchElementException;
import java.util.Optional;
import java.util.Queue;
import java.util.UUID;
import java.util.concurrent.ArrayBlockingQueue;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.TimeUnit;
import postingengine.v1.GroupPosition;
import postingengine.v1.KeepPlaceRequest;
import postingengine.v1.SubscribeRequest;
import postingengine.v1.SubscribeResponse;

/**
 * An endless stream of events, in the journal order of each group. One thread iterates, and any thread may close it.
 *
 * <p>After the stream has started, it resumes at any router without a gap, however long that takes. Iteration throws a
 * {@link PostingException} if the stream cannot start or fails permanently, or if the thread is interrupted.
 */
public final class EventStream implements Iterable<Event>, AutoCloseable {
  /** How long a stream may be quiet. Servers report progress at least every two seconds. */
  private static final long IDLE_FIRST_MS = 5000;
  private static final long IDLE_MS_MAX = 40_000;

  private final Calls calls;
  private final LedgerCache ledgers;
  private final SubscribeRequest.Builder request;
  private final Deadline startDeadline;
  private final Queue<Delivery<Event>> events = new ArrayDeque<>();
  private Cursor cursor = Cursor.EMPTY;
  private int failures;
  private long idleMsMax = IDLE_FIRST_MS;
  private int router;
  private boolean hasStarted;
  /** Names the subscription and this instance, or is null without a named subscription. */
  private final KeepPlaceRequest subscription;
  private boolean hasResumedLease;
  /** The event that the caller is processing, or null. */
  private Event lastEvent;
  private volatile Lease lease;
  private volatile Connection connection;
  private volatile boolean isClosed;

  /** Connects at once, so that a stream of new events includes everything that is posted after this call. */
  EventStream(Calls calls, LedgerCache ledgers, EventQuery query, boolean asEntries) {
    this.calls = calls;
    this.ledgers = ledgers;
    request = query.request.clone().setEntries(asEntries);
    startDeadline = calls.newDeadline();
    router = calls.routers().choose();
    query.ledgers.forEach(code -> request.addLedgers(ledgers.byCode(code, startDeadline).number()));
    if (query.start != null) {
      resumeAt(query.start);
    }
    subscription = query.subscription == null ? null : KeepPlaceRequest.newBuilder().setSubscription(query.subscription)
        .setInstance(Fields.id("instance", UUID.randomUUID())).addAllLedgers(request.getLedgersList()).build();
    while (!hasStarted) {
      receiveOrBackOff();
    }
  }

  /** Returns an iterator that waits for the next event, and ends after the stream is closed. */
  @Override
  public Iterator<Event> iterator() {
    return Delivery.values(iterateDeliveries());
  }

  /** Returns the same stream, but with each event's permanent id, flags, caller and annotation. */
  public Iterable<Delivery<Event>> deliveries() {
    return this::iterateDeliveries;
  }

  private Iterator<Delivery<Event>> iterateDeliveries() {
    return new Iterator<>() {
      @Override
      public boolean hasNext() {
        if (lease != null && lease.failure() != null) {
          events.clear();
        } else if (lease != null && lastEvent != null) {
          lease.markProcessed(lastEvent.cursor());
        }
        lastEvent = null;
        while (events.isEmpty() && !isClosed) {
          receiveOrBackOff();
        }
        if (isClosed) {
          close(); // A connection may have been opened while another thread closed the stream.
        }
        return !isClosed;
      }

      @Override
      public Delivery<Event> next() {
        if ((events.isEmpty() || lastEvent != null) && !hasNext() && events.isEmpty()) {
          throw new NoSuchElementException("the event stream is closed");
        }
        lastEvent = events.element().value();
        return events.remove();
      }
    };
  }

  @Override
  public void close() {
    isClosed = true;
    disconnect();
    Optional.ofNullable(lease).ifPresent(Lease::close);
  }

  /** Makes the next connection start at a cursor. A group that was added later starts at its first event. */
  private void resumeAt(Cursor start) {
    request.clearBegin().addAllBegin(start.positions()).setFromTime(0);
  }

  private void receiveOrBackOff() {
    try {
      if (subscription != null) {
        holdLease();
      }
      Connection current = connection;
      if (current == null) {
        connection = current = new Connection(request);
      }
      deliver(current.receive());
      if (lease != null && lease.failure() != null) {
        events.clear(); // The lease ended during the wait, so these events belong to the next instance.
      } else if (lease != null && events.isEmpty()) {
        lease.advanceTo(cursor);
      }
    } catch (Fault fault) {
      disconnect();
      boolean isTaken = fault.reason.equals(Lease.TAKEN);
      hasStarted |= isTaken;
      if (isTaken) {
        dropLease();
      }
      if (!isClosed && !(isTaken ? calls.pause(Lease.INTERVAL_MS) : backOff(fault))) {
        dropLease();
        throw fault.toException(List.of());
      }
    }
  }

  /** Chooses the next router and pauses. Returns whether another connection may be opened. */
  private boolean backOff(Fault fault) {
    if (!fault.isTransient() || calls.isAborted()) {
      return false;
    }
    router = calls.routers().recordFault(router, fault, Deadline.after(0, TimeUnit.SECONDS));
    long pauseMs = Retries.computePauseMs(fault, ++failures, calls.routers().count());
    return (hasStarted || pauseMs < startDeadline.timeRemaining(TimeUnit.MILLISECONDS)) && calls.pause(pauseMs);
  }

  /** Acquires the lease if necessary, and marks all delivered events as processed. */
  private void holdLease() throws Fault {
    if (lease == null) {
      lease = new Lease(calls, subscription);
      cursor = Cursor.EMPTY;
      hasResumedLease = lease.stored().positions().isEmpty();
    }
    if (lease.failure() != null) {
      throw lease.failure();
    } else if (!hasResumedLease) {
      resumeStored(lease.stored());
      hasResumedLease = true;
    } else if (!cursor.positions().isEmpty()) {
      lease.advanceTo(cursor);
    }
  }

  private void dropLease() {
    Optional.ofNullable(lease).ifPresent(Lease::close);
    lease = null;
  }

  /**
   * Makes the next connection start at a stored cursor.
   *
   * <p>A group has no stored position if the first instance stopped before it saved to every group. That group starts
   * where the query says, or else at the time that the other groups have reached, because starting now would skip events.
   */
  private void resumeStored(Cursor stored) throws Fault {
    Connection probe = new Connection(request.clone().clearFromTime().clearBegin().addAllBegin(stored.positions()));
    connection = probe;
    long reachedTime = stored.positions().stream().mapToLong(GroupPosition::getTime).max().orElse(0);
    long startTime = request.hasFromTime() ? request.getFromTime() : reachedTime;
    List<GroupPosition> starts = probe.receive().getNextList().stream()
        .filter(start -> start.getPosition() != 0 || start.getTime() != 0) // An added group starts at its first event.
        .map(start -> Cursor.position(start.getGroup(), 0, startTime))
        .toList();
    disconnect();
    resumeAt(new Cursor(starts).advancedTo(request.getBeginList()).advancedTo(stored.positions()));
  }

  private void deliver(SubscribeResponse response) throws Fault {
    if (request.getEntries() && 8 * response.getSides().size() != response.getPositions().size()) {
      throw Fault.ofMalformedResponse("has incomplete entries");
    }
    try {
      List<Event> decoded =
          Event.decodeAll(response, cursor, (number, isRefusal) -> ledgers.byNumber(number, isRefusal, calls.newDeadline()));
      events.addAll(EventDetails.attach(decoded, response, cursor));
    } catch (PostingException error) {
      // The connection must be replaced, because its next response would skip these events.
      Status.Code code = error instanceof NotAllowedException ? Status.Code.PERMISSION_DENIED : Status.Code.UNAVAILABLE;
      throw new Fault(code, error.getMessage(), error);
    }
    cursor = cursor.advancedTo(response.getNextList());
    if (!cursor.positions().isEmpty()) {
      resumeAt(cursor);
      hasStarted = true;
    }
  }

  private void disconnect() {
    Connection current = connection;
    connection = null;
    if (current != null) {
      current.cancel();
    }
  }

  /** One Subscribe call. It requests one response at a time, so that a slow consumer does not fill the memory. */
  private final class Connection extends ClientCall.Listener<SubscribeResponse> {
    private final ClientCall<SubscribeRequest, SubscribeResponse> call;
    /** Holds at most one response, followed by the Fault that ended the call. */
    private final BlockingQueue<Object> inbox = new ArrayBlockingQueue<>(2);
    private int responses;

    Connection(SubscribeRequest.Builder start) throws Fault {
      call = calls.routers().channel(router, calls.fetchToken()).newCall(Methods.SUBSCRIBE, CallOptions.DEFAULT);
      call.start(this, new Metadata());
      call.sendMessage(start.build());
      call.halfClose();
    }

    @Override
    public void onMessage(SubscribeResponse response) {
      inbox.add(response);
    }

    @Override
    public void onClose(Status status, Metadata trailers) {
      Status failure = status.isOk() ? Status.UNAVAILABLE.withDescription("the server ended the stream") : status;
      inbox.add(Fault.ofCall(failure, trailers));
    }

    SubscribeResponse receive() throws Fault {
      call.request(1);
      Object received;
      try {
        received = inbox.poll(idleMsMax, TimeUnit.MILLISECONDS);
      } catch (InterruptedException interruption) {
        Thread.currentThread().interrupt();
        throw new Fault(Status.Code.CANCELLED, "the thread was interrupted", interruption);
      }
      if (received == null) {
        idleMsMax = Math.min(2 * idleMsMax, IDLE_MS_MAX); // The groups may be slow, and the stream would never start.
        throw new Fault(Status.Code.UNAVAILABLE, "the event stream stalled", null);
      } else if (received instanceof Fault fault) {
        throw fault;
      }
      if (++responses > 1) { // A server may send the first response and then fail at once.
        failures = 0;
        idleMsMax = IDLE_FIRST_MS;
      }
      return (SubscribeResponse) received;
    }

    synchronized void cancel() {
      call.cancel("the client ended the stream", null);
    }
  }
}

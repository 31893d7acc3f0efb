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
import java.util.Queue;
import java.util.concurrent.ArrayBlockingQueue;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.TimeUnit;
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

  private final Routers routers;
  private final LedgerCache ledgers;
  private final SubscribeRequest.Builder request;
  private final Deadline startDeadline;
  private final Queue<Event> events = new ArrayDeque<>();
  private Cursor cursor = Cursor.EMPTY;
  private int failures;
  private long idleMsMax = IDLE_FIRST_MS;
  private volatile Connection connection;
  private volatile boolean isClosed;

  /** Connects at once, so that a stream of new events includes everything that is posted after this call. */
  EventStream(Routers routers, LedgerCache ledgers, EventQuery query) {
    this.routers = routers;
    this.ledgers = ledgers;
    request = query.request.clone();
    startDeadline = routers.newDeadline();
    query.ledgers.forEach(code -> request.addLedgers(ledgers.byCode(code, startDeadline).number()));
    if (query.start != null) {
      resumeAt(query.start);
    }
    while (cursor.positions().isEmpty()) {
      receiveOrBackOff();
    }
  }

  /** Returns an iterator that waits for the next event, and ends after the stream is closed. */
  @Override
  public Iterator<Event> iterator() {
    return new Iterator<>() {
      @Override
      public boolean hasNext() {
        while (events.isEmpty() && !isClosed) {
          receiveOrBackOff();
        }
        if (isClosed) {
          disconnect(); // A connection may have been opened while another thread closed the stream.
        }
        return !isClosed;
      }

      @Override
      public Event next() {
        if (events.isEmpty() && !hasNext()) {
          throw new NoSuchElementException("the event stream is closed");
        }
        return events.remove();
      }
    };
  }

  @Override
  public void close() {
    isClosed = true;
    disconnect();
  }

  /** Makes the next connection start at a cursor. A group that was added later starts at its first event. */
  private void resumeAt(Cursor start) {
    request.clearBegin().addAllBegin(start.positions()).setFromTime(0);
  }

  private void receiveOrBackOff() {
    Connection current = connection;
    int router = current == null ? routers.preferredRouter() : current.router;
    try {
      if (current == null) {
        connection = current = new Connection(router);
      }
      deliver(current.receive());
    } catch (Fault fault) {
      disconnect();
      Deadline deadline = cursor.positions().isEmpty() ? startDeadline : null;
      if (!isClosed && !(fault.isTransient() && routers.backOff(router, fault, ++failures, deadline))) {
        throw fault.toException(List.of());
      }
    }
  }

  private void deliver(SubscribeResponse response) throws Fault {
    try {
      events.addAll(Event.decodeAll(
          response, cursor, (number, isRefusal) -> ledgers.byNumber(number, isRefusal, routers.newDeadline())));
    } catch (PostingException error) {
      // The connection must be replaced, because its next response would skip these events.
      Status.Code code = error instanceof NotAllowedException ? Status.Code.PERMISSION_DENIED : Status.Code.UNAVAILABLE;
      throw new Fault(code, error.getMessage(), error);
    }
    cursor = cursor.advancedTo(response.getNextList());
    if (!cursor.positions().isEmpty()) {
      resumeAt(cursor);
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
    final int router;
    private final ClientCall<SubscribeRequest, SubscribeResponse> call;
    /** Holds at most one response, followed by the Fault that ended the call. */
    private final BlockingQueue<Object> inbox = new ArrayBlockingQueue<>(2);
    private int responses;

    Connection(int router) throws Fault {
      this.router = router;
      call = routers.channel(router).newCall(Methods.SUBSCRIBE, CallOptions.DEFAULT);
      call.start(this, new Metadata());
      call.sendMessage(request.build());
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

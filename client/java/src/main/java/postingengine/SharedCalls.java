package postingengine;

import static java.util.concurrent.TimeUnit.MILLISECONDS;
import static java.util.concurrent.TimeUnit.NANOSECONDS;

import com.google.protobuf.ByteString;
import com.google.protobuf.Message;
import io.grpc.CallOptions;
import io.grpc.Channel;
import io.grpc.Context;
import io.grpc.Deadline;
import io.grpc.MethodDescriptor;
import io.grpc.Status.Code;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Executor;
import java.util.concurrent.Executors;
import java.util.concurrent.TimeoutException;
import postingengine.v1.PostPaymentsRequest;
import postingengine.v1.PostTransfersRequest;

/** Lets the first attempts of concurrent requests share a call. docs/reference/clients.md gives the rules. */
final class SharedCalls {
  static final int QUEUED_ITEMS_MAX = 65536;
  /** The number of unfinished requests up to which each request gets its own call. */
  private static final int SEPARATE_REQUESTS_MAX = 4;
  /** Starts shared calls, outside the context of any caller. Its tasks never wait for a response. */
  private static final Executor SENDERS = Executors.newCachedThreadPool(task -> {
    Thread thread = new Thread(null, task, "postingengine-sender", 0, false);
    thread.setDaemon(true);
    return thread;
  });

  /** A queue exists only while it has work, because tokens come and go. This object's lock guards all queues. */
  private final Map<Key, RequestQueue> queues = new HashMap<>();
  private int queuedItems;

  /** Everything that the requests of a shared call must have in common. */
  private record Key(int router, String token, MethodDescriptor<?, ?> method, boolean withBalances) {}

  /** Counts a request as unfinished until it is closed, and may queue it. Returns null if it cannot share a call. */
  Request enter(Attempt attempt, MethodDescriptor<?, ?> method, Message message) throws Fault {
    PostTransfersRequest post = message instanceof PostTransfersRequest request ? request : null;
    PostPaymentsRequest payment = message instanceof PostPaymentsRequest request ? request : null;
    boolean isShareable = post != null ? SharedPosts.isShareable(post)
        : payment != null ? SharedPayments.isShareable(payment, attempt.deadline()) : SharedReads.isShareable(method, message);
    if (!isShareable) {
      return null;
    }
    boolean withBalances = post != null && post.getWithBalances() || payment != null && payment.getWithBalances();
    Key key = new Key(attempt.router(), attempt.token(), method, withBalances);
    synchronized (this) {
      RequestQueue queue = queues.computeIfAbsent(key, unused -> new RequestQueue(key, attempt.channel()));
      Request request = new Request(queue, message, post == null ? 1 : post.getTransfersCount(), attempt.deadline());
      if (request.isQueued) {
        queue.add(request);
      }
      queue.unfinished++;
      return request;
    }
  }

  private final class RequestQueue {
    final Key key;
    final Channel channel;
    final Set<Request> waiting = new LinkedHashSet<>();
    /** The number of requests that were ever added. The sender reads it without the lock. */
    volatile int added;
    int unfinished;
    int lastBatchSize;
    boolean isSending;

    RequestQueue(Key key, Channel channel) {
      this.key = key;
      this.channel = channel;
    }

    void add(Request request) throws Fault {
      if (queuedItems + request.items > QUEUED_ITEMS_MAX) {
        throw Fault.ofFullQueue();
      }
      queuedItems += request.items;
      waiting.add(request);
      added++;
      if (!isSending) {
        isSending = true;
        SENDERS.execute(this::sendNext);
      }
    }

    void remove(Request request) {
      if (waiting.remove(request)) {
        queuedItems -= request.items;
      }
    }

    void sendNext() {
      boolean isPost = key.method() == Methods.POST_TRANSFERS;
      boolean isPayment = key.method() == Methods.POST_PAYMENTS;
      int itemsMax = isPost ? SharedPosts.TRANSFERS_MAX : isPayment ? SharedPayments.PAYMENTS_MAX : SharedReads.FRAME_READS_MAX;
      // Callers that have just got their results run first. Otherwise they would stay in two sets that take turns.
      for (int first = added, seen = first - 1; seen != added && added - first < itemsMax; Thread.yield()) {
        seen = added;
      }
      List<Request> batch = takeBatch(itemsMax);
      if (!batch.isEmpty()) {
        CallOptions options = CallOptions.DEFAULT.withDeadlineAfter(Retries.ATTEMPT_TIMEOUT_FIRST_MS, MILLISECONDS);
        CompletableFuture<?> ready = isPost ? CompletableFuture.allOf(SharedPosts.send(channel, options, batch), watchClosing(batch))
            : isPayment ? SharedPayments.send(channel, batch, watchClosing(batch))
            : new SharedReads(batch).send(channel, options, key.method());
        ready.whenCompleteAsync((result, error) -> sendNext(), SENDERS);
      }
    }

    CompletableFuture<Void> watchClosing(List<Request> batch) {
      return CompletableFuture.allOf(batch.stream().map(request -> request.closed).toArray(CompletableFuture[]::new));
    }

    List<Request> takeBatch(int itemsMax) {
      List<Request> batch = new ArrayList<>();
      synchronized (SharedCalls.this) {
        int room = itemsMax;
        for (Request request : waiting) {
          if ((room -= request.items) < 0) {
            break;
          }
          request.isSent = true;
          batch.add(request);
        }
        batch.forEach(this::remove);
        lastBatchSize = batch.size();
        isSending = !batch.isEmpty();
        removeIfIdle();
      }
      return batch;
    }

    void removeIfIdle() {
      if (unfinished == 0 && !isSending) {
        queues.remove(key);
      }
    }
  }

  /** One caller's request. Unless it is queued, the caller sends it in a call of its own. */
  final class Request implements AutoCloseable, Context.CancellationListener {
    final Message message;
    final int items;
    final Deadline deadline;
    final boolean isQueued;
    /** Receives the serialized response that a separate call would have had, or a Fault. */
    final CompletableFuture<ByteString> response = new CompletableFuture<>();
    /** Completes when the caller's thread has woken up, before any of the caller's own code runs. */
    private final CompletableFuture<Void> closed = new CompletableFuture<>();
    private final RequestQueue queue;
    private final Context context = Context.current();
    private boolean isSent;

    private Request(RequestQueue queue, Message message, int items, Deadline deadline) {
      this.queue = queue;
      this.message = message;
      this.items = items;
      this.deadline = deadline;
      isQueued = Math.max(queue.unfinished + 1, queue.lastBatchSize) > SEPARATE_REQUESTS_MAX || !queue.waiting.isEmpty();
    }

    ByteString await() throws Fault {
      context.addListener(this, Runnable::run);
      try {
        return response.get(deadline.timeRemaining(NANOSECONDS), NANOSECONDS);
      } catch (ExecutionException error) {
        throw Fault.ofError(error.getCause());
      } catch (TimeoutException timeout) {
        throw abandon(Code.DEADLINE_EXCEEDED);
      } catch (InterruptedException interruption) {
        Thread.currentThread().interrupt();
        throw abandon(Code.CANCELLED);
      }
    }

    /** Like await, but does not block. The request is abandoned if the caller's future completes first. */
    CompletableFuture<ByteString> watch(CompletableFuture<?> caller) {
      context.addListener(this, Runnable::run);
      caller.whenComplete((result, error) -> endEarly(Code.CANCELLED));
      response.handle((result, error) -> true).completeOnTimeout(false, deadline.timeRemaining(NANOSECONDS), NANOSECONDS)
          .thenRun(() -> endEarly(Code.DEADLINE_EXCEEDED));
      return response;
    }

    @Override
    public void cancelled(Context ended) {
      endEarly(ended.cancellationCause() instanceof TimeoutException ? Code.DEADLINE_EXCEEDED : Code.CANCELLED);
    }

    /**
     * Reports a fault from a shared call. A permanent fault may be due to another caller's request, so it leads
     * to a separate attempt instead of reaching this caller.
     */
    void fail(Fault fault) {
      response.completeExceptionally(fault.isTransient() ? fault : Fault.ofDeclinedCall(fault.hadNoEffect));
    }

    private void endEarly(Code code) {
      if (!response.isDone()) {
        response.completeExceptionally(abandon(code));
      }
    }

    /** Withdraws the request. A call that already carries it continues. */
    private Fault abandon(Code code) {
      synchronized (SharedCalls.this) {
        queue.remove(this);
        Fault fault = new Fault(code, code + (isSent ? ": the response has not arrived" : ": the request was not sent"), null);
        fault.hadNoEffect = fault.wasQueued = !isSent;
        return fault;
      }
    }

    @Override
    public void close() {
      context.removeListener(this);
      synchronized (SharedCalls.this) {
        queue.unfinished--;
        queue.removeIfIdle();
      }
      closed.complete(null);
    }
  }
}

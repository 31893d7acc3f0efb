package postingengine;

import static java.util.concurrent.TimeUnit.MILLISECONDS;
import static java.util.concurrent.TimeUnit.SECONDS;

import com.google.protobuf.Message;
import io.grpc.Context;
import io.grpc.Deadline;
import io.grpc.Status.Code;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Executor;
import java.util.concurrent.ForkJoinPool;
import java.util.concurrent.Semaphore;
import java.util.function.Function;
import java.util.function.Supplier;

/** Runs one exchange with retries, and holds no thread while it waits for a response or for the next attempt. */
final class AsyncCall<Q extends Message, R, T> {
  private static final int THREADS = 8;
  private static final int THREADS_MAX = 256;
  /** Runs the steps, which block only to read the ledgers or to repeat a refund. It grows while callbacks wait for other futures. */
  private static final Executor POOL = new ForkJoinPool(
      THREADS, ForkJoinPool.defaultForkJoinWorkerThreadFactory, null, true, 0, THREADS_MAX, 1, pool -> true, 60, SECONDS);
  /** Bounds the tasks in the pool, which all clients of the process share. */
  private static final Semaphore ROOM = new Semaphore(SharedCalls.QUEUED_ITEMS_MAX);

  private final CompletableFuture<T> result = new CompletableFuture<>();
  private final Executor executor = Context.current().fixedContextExecutor(POOL);
  private final CompletableFuture<?> caller;
  private final Calls calls;
  private final Retries retries;
  private Calls.Exchange<Q, R, T> exchange;

  private AsyncCall(Calls calls, Deadline deadline, CompletableFuture<?> caller) {
    this.calls = calls;
    this.caller = caller;
    retries = new Retries(calls, deadline, Retries.ATTEMPT_TIMEOUT_FIRST_MS);
  }

  /** Prepares and runs an exchange, and converts its result. Cancelling the future stops further attempts. */
  static <Q extends Message, R, T, V> CompletableFuture<V> start(
      Calls calls, Deadline deadline, Supplier<Calls.Exchange<Q, R, T>> prepare, Function<T, V> convert) {
    if (!ROOM.tryAcquire()) {
      return CompletableFuture.failedFuture(Fault.ofFullQueue().toException(List.of()));
    }
    CompletableFuture<V> caller = new CompletableFuture<>();
    AsyncCall<Q, R, T> call = new AsyncCall<>(calls, deadline, caller);
    call.result.thenApply(convert).whenComplete((value, error) -> {
      ROOM.release();
      if (error == null) {
        caller.complete(value);
      } else {
        caller.completeExceptionally(error.getCause());
      }
    });
    call.schedule(() -> {
      call.exchange = prepare.get();
      call.send();
    });
    return caller;
  }

  private interface Step {
    void run() throws Fault;
  }

  private void schedule(Step step) {
    executor.execute(() -> {
      try {
        try {
          step.run();
        } catch (Fault fault) {
          result.complete(exchange.finishWith(fault));
        }
      } catch (RuntimeException | Error error) {
        result.completeExceptionally(error);
      }
    });
  }

  private void send() throws Fault {
    calls.requireUsable();
    requireCaller();
    Attempt attempt = retries.next(calls.fetchToken());
    attempt.start(exchange.method(), exchange.buildRequest(attempt.number()), caller)
        .whenComplete((response, error) -> schedule(() -> receive(attempt, response, error)));
  }

  private void receive(Attempt attempt, R response, Throwable error) throws Fault {
    requireCaller();
    try {
      if (error != null) {
        Fault fault = Fault.ofError(error);
        exchange.recordFailure(fault);
        throw fault;
      }
      T value = exchange.readResponse(response);
      retries.recordSuccess(attempt);
      result.complete(value);
    } catch (Fault fault) {
      CompletableFuture.delayedExecutor(retries.recordFault(fault), MILLISECONDS, Runnable::run)
          .execute(() -> schedule(this::send));
    }
  }

  private void requireCaller() throws Fault {
    if (caller.isDone()) {
      throw new Fault(Code.CANCELLED, "the future was cancelled", null);
    }
  }
}

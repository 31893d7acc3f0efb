package postingengine;

import static java.util.concurrent.TimeUnit.MILLISECONDS;

import com.google.protobuf.Message;
import io.grpc.Context;
import io.grpc.Deadline;
import io.grpc.MethodDescriptor;
import io.grpc.Status.Code;
import java.time.Duration;
import java.util.List;
import java.util.function.Supplier;

/**
 * Runs blocking calls with retries, under the settings of one client or of one view of it.
 *
 * @param routers null in a fake client
 * @param sharedCalls null if concurrent requests must not share calls
 * @param tokens null without bearer tokens
 */
record Calls(Routers routers, SharedCalls sharedCalls, Supplier<String> tokens, Duration timeout, boolean failsFast) {
  /** The work of a call, which runs once per attempt. */
  interface Operation<T> {
    T run(Attempt attempt) throws Fault;
  }

  /** An operation that makes one request per attempt, so that it can also run without blocking. */
  interface Exchange<Q extends Message, R, T> extends Operation<T> {
    MethodDescriptor<Q, R> method();

    Q buildRequest(int attemptNumber);

    T readResponse(R response) throws Fault;

    /** Notes that an attempt got no response. */
    default void recordFailure(Fault fault) {}

    /** Returns the result of a call that has ended with a fault, or throws a PostingException. */
    default T finishWith(Fault fault) {
      throw fault.toException(List.of());
    }

    @Override
    default T run(Attempt attempt) throws Fault {
      R response;
      try {
        response = attempt.call(method(), buildRequest(attempt.number()));
      } catch (Fault fault) {
        recordFailure(fault);
        throw fault;
      }
      return readResponse(response);
    }
  }

  Calls withTimeout(Duration limit) {
    return new Calls(routers, sharedCalls, tokens, limit, failsFast);
  }

  Calls withTokens(Supplier<String> supplier) {
    return new Calls(routers, sharedCalls, supplier, timeout, failsFast);
  }

  /** Returns the deadline of a call that starts now. */
  Deadline newDeadline() {
    if (routers == null) {
      throw new UnsupportedOperationException("a fake PostingClient has no routers: override the method that you call");
    }
    return Deadline.after(timeout.toMillis(), MILLISECONDS);
  }

  /** Returns the current bearer token, or null if the client has none. */
  String fetchToken() throws Fault {
    try {
      return tokens == null ? null : String.valueOf(tokens.get());
    } catch (RuntimeException error) {
      throw new Fault(Code.UNAUTHENTICATED, "cannot get a token: " + error, error);
    }
  }

  <T> T exchange(Deadline deadline, Exchange<?, ?, T> exchange) {
    try {
      return retry(deadline, exchange);
    } catch (Fault fault) {
      return exchange.finishWith(fault);
    }
  }

  /** Retries an operation that changes nothing, and throws a PostingException if it fails. */
  <T> T read(Deadline deadline, Operation<T> operation) {
    try {
      return retry(deadline, operation);
    } catch (Fault fault) {
      throw fault.toException(List.of());
    }
  }

  /** Like read, but an attempt gets all the remaining time, because a report that is cut off must start again. */
  <T> T readReport(Deadline deadline, Operation<T> operation) {
    try {
      return retry(new Retries(this, deadline, timeout.toMillis()), operation);
    } catch (Fault fault) {
      throw fault.toException(List.of());
    }
  }

  /** Repeats an operation until it succeeds. Throws the last fault if it is permanent or the deadline is near. */
  <T> T retry(Deadline deadline, Operation<T> operation) throws Fault {
    return retry(new Retries(this, deadline, Retries.ATTEMPT_TIMEOUT_FIRST_MS), operation);
  }

  private <T> T retry(Retries retries, Operation<T> operation) throws Fault {
    requireUsable();
    while (true) {
      Attempt attempt = retries.next(fetchToken());
      try {
        T result = operation.run(attempt);
        retries.recordSuccess(attempt);
        return result;
      } catch (Fault fault) {
        if (!pause(retries.recordFault(fault))) {
          throw fault;
        }
      }
    }
  }

  /** Sleeps, and returns whether another attempt may start. */
  boolean pause(long pauseMs) {
    try {
      Thread.sleep(pauseMs);
    } catch (InterruptedException interruption) {
      Thread.currentThread().interrupt();
    }
    return !isAborted();
  }

  void requireUsable() throws Fault {
    if (isAborted()) {
      throw new Fault(Code.CANCELLED, "the client is closed, or the call was interrupted or cancelled", null);
    }
  }

  boolean isAborted() {
    return routers.isClosed() || Thread.currentThread().isInterrupted() || Context.current().isCancelled();
  }
}

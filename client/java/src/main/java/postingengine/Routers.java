package postingengine;

import static java.util.concurrent.TimeUnit.MILLISECONDS;
import static java.util.concurrent.TimeUnit.SECONDS;

import io.grpc.CallOptions;
import io.grpc.Channel;
import io.grpc.ChannelCredentials;
import io.grpc.ClientInterceptors;
import io.grpc.Context;
import io.grpc.Deadline;
import io.grpc.Grpc;
import io.grpc.ManagedChannel;
import io.grpc.Metadata;
import io.grpc.MethodDescriptor;
import io.grpc.Status.Code;
import io.grpc.StatusRuntimeException;
import io.grpc.stub.ClientCalls;
import io.grpc.stub.MetadataUtils;
import java.time.Duration;
import java.util.List;
import java.util.concurrent.ThreadLocalRandom;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.function.Supplier;

/** Holds the connections, and retries a call at the routers in turn until its deadline. */
final class Routers implements AutoCloseable {
  private static final int MESSAGE_BYTES_MAX = 16 << 20;
  private static final long BACKOFF_FIRST_MS = 20;
  private static final long BACKOFF_MS_MAX = 500;
  private static final long PUSHBACK_MS_MAX = 5000;
  /** How long the client waits for one router before it tries the next. */
  private static final long ATTEMPT_TIMEOUT_FIRST_MS = 3000;
  /** The time that must remain for a retry to start, because a shorter attempt only makes the outcome unknown. */
  private static final long ATTEMPT_MS_MIN = 10;
  private static final Metadata.Key<String> AUTHORIZATION =
      Metadata.Key.of("authorization", Metadata.ASCII_STRING_MARSHALLER);

  private final List<ManagedChannel> channels;
  private final Supplier<String> token;
  private final Duration timeout;
  private final AtomicInteger preferred = new AtomicInteger();

  /** One attempt at one router. Its number starts at 1. */
  record Attempt(Channel channel, Deadline deadline, int number) {
    <Q, R> R call(MethodDescriptor<Q, R> method, Q request) throws Fault {
      try {
        return ClientCalls.blockingUnaryCall(channel, method, CallOptions.DEFAULT.withDeadline(deadline), request);
      } catch (StatusRuntimeException error) {
        throw Fault.ofCall(error.getStatus(), error.getTrailers());
      }
    }
  }

  /** The work of a call, which runs once per attempt. */
  interface Operation<T> {
    T run(Attempt attempt) throws Fault;
  }

  /** The token may be null. */
  Routers(List<String> addresses, ChannelCredentials credentials, Supplier<String> token, Duration timeout) {
    this.channels = addresses.stream().map(address -> connect(address, credentials)).toList();
    this.token = token;
    this.timeout = timeout;
  }

  private static ManagedChannel connect(String address, ChannelCredentials credentials) {
    return Grpc.newChannelBuilder("dns:///" + address.replace("[", "%5B").replace("]", "%5D"), credentials)
        .maxInboundMessageSize(MESSAGE_BYTES_MAX)
        .keepAliveTime(10, SECONDS)
        .keepAliveTimeout(3, SECONDS)
        .proxyDetector(target -> null)
        .disableRetry() // The client must see every attempt to know whether an outcome is unknown.
        .build();
  }

  /** Returns the deadline of a call that starts now. */
  Deadline newDeadline() {
    return Deadline.after(timeout.toMillis(), MILLISECONDS);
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
      return retry(deadline, Math.max(ATTEMPT_TIMEOUT_FIRST_MS, deadline.timeRemaining(MILLISECONDS)), operation);
    } catch (Fault fault) {
      throw fault.toException(List.of());
    }
  }

  /** Repeats an operation until it succeeds. Throws the last fault if it is permanent or the deadline is near. */
  <T> T retry(Deadline deadline, Operation<T> operation) throws Fault {
    return retry(deadline, ATTEMPT_TIMEOUT_FIRST_MS, operation);
  }

  private <T> T retry(Deadline deadline, long firstAttemptTimeoutMs, Operation<T> operation) throws Fault {
    if (isAborted()) {
      throw new Fault(Code.CANCELLED, "the client is closed, or the call was interrupted or cancelled", null);
    }
    long attemptTimeoutMs = firstAttemptTimeoutMs;
    for (int number = 1; ; number++) {
      int router = preferredRouter();
      Deadline attemptDeadline = Deadline.after(attemptTimeoutMs, MILLISECONDS);
      try {
        return operation.run(new Attempt(channel(router), attemptDeadline.minimum(deadline), number));
      } catch (Fault fault) {
        if (attemptDeadline.timeRemaining(MILLISECONDS) < attemptTimeoutMs / 2) {
          attemptTimeoutMs *= 2; // A large batch may need more time, and would otherwise never finish.
        }
        if (!fault.isTransient() || !backOff(router, fault, number, deadline)) {
          throw fault;
        }
      }
    }
  }

  int preferredRouter() {
    return preferred.get();
  }

  /** Returns the channel to a router, with the current bearer token. */
  Channel channel(int router) throws Fault {
    if (token == null) {
      return channels.get(router);
    }
    Metadata headers = new Metadata();
    try {
      headers.put(AUTHORIZATION, "Bearer " + token.get());
    } catch (RuntimeException error) {
      throw new Fault(Code.UNAUTHENTICATED, "cannot get a token: " + error, error);
    }
    return ClientInterceptors.intercept(channels.get(router), MetadataUtils.newAttachHeadersInterceptor(headers));
  }

  /** Switches to the next router and pauses. Returns whether another attempt may start. The deadline may be null. */
  boolean backOff(int failedRouter, Fault fault, int failures, Deadline deadline) {
    // Concurrent calls that failed at the same router move on only once.
    preferred.compareAndSet(failedRouter, (failedRouter + 1) % channels.size());
    if (fault.code == Code.UNAVAILABLE) {
      // gRPC's backoff of up to two minutes would make a router's restart cost that long.
      channels.get(failedRouter).resetConnectBackoff();
    }
    long pauseMs = pauseMs(fault, failures);
    if (deadline != null && pauseMs + ATTEMPT_MS_MIN >= deadline.timeRemaining(MILLISECONDS)) {
      return false;
    }
    try {
      Thread.sleep(pauseMs);
    } catch (InterruptedException interruption) {
      Thread.currentThread().interrupt();
    }
    return !isAborted();
  }

  /**
   * Returns the pause after consecutive failures. A pause that the engine requested takes precedence. Otherwise the
   * next router is tried at once, and the pause doubles after each round over all routers.
   */
  private long pauseMs(Fault fault, int failures) {
    ThreadLocalRandom random = ThreadLocalRandom.current();
    if (fault.retryAfterMs > 0) {
      return (long) (Math.min(fault.retryAfterMs, PUSHBACK_MS_MAX) * random.nextDouble(1.0, 1.5));
    }
    if (failures % channels.size() != 0) {
      return 0;
    }
    double doubledMs = Math.scalb((double) BACKOFF_FIRST_MS, failures / channels.size() - 1);
    return (long) (Math.min(doubledMs, BACKOFF_MS_MAX) * random.nextDouble(0.5, 1.0));
  }

  private boolean isAborted() {
    return channels.get(0).isShutdown() || Thread.currentThread().isInterrupted() || Context.current().isCancelled();
  }

  @Override
  public void close() {
    channels.forEach(ManagedChannel::shutdownNow);
  }
}

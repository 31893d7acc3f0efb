package postingengine;

import static java.util.concurrent.TimeUnit.MILLISECONDS;

import io.grpc.Deadline;
import io.grpc.Status.Code;
import java.util.concurrent.ThreadLocalRandom;

/** Decides where, when and for how long the attempts of one call run. Only one thread uses it at a time. */
final class Retries {
  /** How long the client waits for one router before it tries the next. */
  static final long ATTEMPT_TIMEOUT_FIRST_MS = 3000;
  private static final long BACKOFF_FIRST_MS = 20;
  private static final long BACKOFF_MS_MAX = 500;
  private static final long PUSHBACK_MS_MAX = 5000;
  /** The time that must remain for a retry to start, because a shorter attempt only makes the outcome unknown. */
  private static final long ATTEMPT_MS_MIN = 10;

  private final Calls calls;
  private final Routers routers;
  private final Deadline deadline;
  private long attemptTimeoutMs;
  private int router;
  private int failures;
  private boolean mayShare = true;
  /** The router whose last fault may concern only that router, or -1. */
  private int suspectedRouter = -1;
  private Deadline started;

  Retries(Calls calls, Deadline deadline, long firstAttemptTimeoutMs) {
    this.calls = calls;
    this.deadline = deadline;
    routers = calls.routers();
    router = routers.choose();
    attemptTimeoutMs = firstAttemptTimeoutMs;
  }

  Attempt next(String token) {
    started = Deadline.after(0, MILLISECONDS);
    Deadline limit = started.offset(attemptTimeoutMs, MILLISECONDS).minimum(deadline);
    return new Attempt(routers, router, token, limit, failures + 1, mayShare ? calls.sharedCalls() : null);
  }

  void recordSuccess(Attempt attempt) {
    if (suspectedRouter >= 0 && suspectedRouter != router) {
      routers.leave(suspectedRouter);
    }
    routers.recordSuccess(router, attempt.token());
  }

  /** Returns the pause before the next attempt in milliseconds, or throws the fault if the call must end. */
  long recordFault(Fault fault) throws Fault {
    if (!fault.isTransient() || calls.isAborted() && fault.code != Code.DEADLINE_EXCEEDED) {
      throw fault;
    }
    // Separate calls would make an overload worse.
    mayShare &= fault.wasQueued || fault.code == Code.RESOURCE_EXHAUSTED && fault.hadNoEffect;
    boolean wasSlow = -started.timeRemaining(MILLISECONDS) > attemptTimeoutMs / 2;
    if (wasSlow && !fault.reason.equals(Fault.GROUP_UNREACHABLE) && !mayShare) {
      attemptTimeoutMs *= 2; // A large batch may need more time, and would otherwise never finish.
    }
    suspectedRouter = fault.isOutage() || fault.reason.equals("NOT_READY") ? router : -1;
    router = routers.recordFault(router, fault, started);
    failures++;
    boolean failsFast = calls.failsFast() && fault.isOutage();
    long pauseMs = failsFast ? 0 : computePauseMs(fault, failures, routers.count());
    if (failsFast && failures >= routers.count() || pauseMs + ATTEMPT_MS_MIN >= deadline.timeRemaining(MILLISECONDS)) {
      throw fault;
    }
    return pauseMs;
  }

  /**
   * Returns the pause after consecutive failures. A pause that the engine requested takes precedence. Otherwise the
   * next router is tried at once, and the pause doubles after each round over all routers.
   */
  static long computePauseMs(Fault fault, int failures, int routerCount) {
    ThreadLocalRandom random = ThreadLocalRandom.current();
    if (fault.retryAfterMs > 0) {
      return (long) (Math.min(fault.retryAfterMs, PUSHBACK_MS_MAX) * random.nextDouble(1.0, 1.5));
    }
    if (failures % routerCount != 0 || fault.isDeclined) {
      return 0;
    }
    double doubledMs = Math.scalb((double) BACKOFF_FIRST_MS, failures / routerCount - 1);
    return (long) (Math.min(doubledMs, BACKOFF_MS_MAX) * random.nextDouble(0.5, 1.0));
  }
}

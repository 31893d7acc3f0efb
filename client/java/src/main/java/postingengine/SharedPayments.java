package postingengine;

import static java.util.concurrent.TimeUnit.MILLISECONDS;

import io.grpc.CallOptions;
import io.grpc.Channel;
import io.grpc.Deadline;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import postingengine.v1.Payment;
import postingengine.v1.PaymentResult;
import postingengine.v1.PostPaymentsRequest;
import postingengine.v1.PostPaymentsResponse;

/** Posts the payments of several callers in one call. */
final class SharedPayments {
  static final int PAYMENTS_MAX = 128;
  private static final int LEGS_MAX = 64;
  private static final int BYTES_MAX = 4096;
  /** A payment with less time gets its own call, because a slow payment may delay a shared call. */
  private static final long TIME_LEFT_MS_MIN = 500;
  /** A shared call delays the next one at most this long, because all of its payments may be slow. */
  private static final long CALL_WAIT_MS_MAX = 100;
  private static final long FULL_CALL_WAIT_MS_MAX = 10;

  private SharedPayments() {}

  /** Returns whether a request is the first attempt of one small payment. */
  static boolean isShareable(PostPaymentsRequest request, Deadline deadline) {
    if (request.getPaymentsCount() != 1 || request.getDryRun() || request.getAttempt() > 1) {
      return false;
    }
    Payment payment = request.getPayments(0);
    long payees = payment.getPay().getDestinationsList().stream().mapToLong(payee -> 1 + payee.getFeesCount()).sum();
    return payment.getPay().getSourcesCount() * payees + payment.getConditionsCount() <= LEGS_MAX
        && request.getSerializedSize() <= BYTES_MAX && deadline.timeRemaining(MILLISECONDS) >= TIME_LEFT_MS_MIN;
  }

  /** Starts the call. The future completes when the next call may start, which is usually after {@code closed}. */
  static CompletableFuture<?> send(Channel channel, List<SharedCalls.Request> batch, CompletableFuture<Void> closed) {
    PostPaymentsRequest.Builder merged = PostPaymentsRequest.newBuilder().setShared(true);
    batch.forEach(request -> merged.mergeFrom(request.message));
    // With the earliest deadline, the server returns its outcomes in time for every caller.
    long timeoutMs = batch.stream().mapToLong(request -> request.deadline.timeRemaining(MILLISECONDS)).min().orElseThrow();
    CallOptions options = CallOptions.DEFAULT.withDeadlineAfter(Math.max(timeoutMs, TIME_LEFT_MS_MIN), MILLISECONDS);
    Attempt.startUnary(channel, Methods.POST_PAYMENTS, options, merged.build()).whenComplete((response, error) -> {
      if (error != null || response.getResultsCount() != batch.size()) {
        Fault fault = error != null ? Fault.ofError(error) : Fault.ofMalformedResponse("does not have one result per payment");
        batch.forEach(request -> request.fail(fault));
        return;
      }
      for (int index = 0; index < batch.size(); index++) {
        PaymentResult result = response.getResults(index);
        if (result.hasFault()) {
          batch.get(index).fail(Fault.ofStatus(result.getFault()));
        } else {
          batch.get(index).response.complete(PostPaymentsResponse.newBuilder().addResults(result).build().toByteString());
        }
      }
    });
    return closed.completeOnTimeout(null, batch.size() == PAYMENTS_MAX ? FULL_CALL_WAIT_MS_MAX : CALL_WAIT_MS_MAX, MILLISECONDS);
  }
}

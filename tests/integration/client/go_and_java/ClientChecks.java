import io.grpc.CallOptions;
import io.grpc.Channel;
import io.grpc.ClientCall;
import io.grpc.ClientInterceptor;
import io.grpc.Metadata;
import io.grpc.MethodDescriptor;
import io.grpc.Status;
import java.time.Duration;
import java.util.Collections;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.stream.Stream;
import postingengine.*;
import postingengine.v1.ListLedgersResponse;
import postingengine.v1.Outcome;

/** Checks the parts of the Java client that the other clients do not have. It needs no server. */
public class ClientChecks {
  private static final Transfer PAYMENT = Transfer.of(Ids.newId(), Ids.newId(), Ids.newId(), "1.00", "EUR");

  public static void main(String[] arguments) {
    checkFake();
    checkFullQueue();
    System.out.println("passed");
  }

  static void checkFake() {
    PostingClient fake = new PostingClient() {
      @Override
      public List<Result> postChain(List<Transfer> legs) {
        if (legs.size() > 1) {
          throw FakeResults.rejected(legs.get(1).id(), Outcome.OUTCOME_INSUFFICIENT_FUNDS);
        }
        return List.of(FakeResults.posted(legs.get(0)));
      }
    };
    require(fake.withTimeout(Duration.ofSeconds(1)).reserve(PAYMENT, Duration.ZERO).tookEffect(), "a view is the fake");
    require(fake.postAsync(PAYMENT).join().id().equals(PAYMENT.id()), "a future has the fake's result");
    require(errorOf(fake.postChainAsync(List.of(PAYMENT, PAYMENT))) instanceof RefusedException, "a future has the refusal");
    require(errorOf(CompletableFuture.runAsync(fake::ledgers)).getCause() instanceof UnsupportedOperationException,
        "other methods are unsupported");
    fake.close();
  }

  static void checkFullQueue() {
    List<Transfer> chain = Collections.nCopies(64, PAYMENT);
    try (PostingClient client = PostingClient.builder("127.0.0.1:1").timeout(Duration.ofMinutes(5))
        .intercept(new UnresponsiveRouter()).alwaysShare().build()) {
      CompletableFuture<?>[] posts = Stream.generate(() -> client.postChainAsync(chain)).limit(1200).toArray(CompletableFuture[]::new);
      Throwable error = errorOf(CompletableFuture.anyOf(posts)).getCause();
      require(error instanceof UnavailableException full && full.reason().equals("QUEUE_FULL"), "the queue is full: " + error);
      require(error.getMessage().contains("not sent"), "the message says that nothing was sent");
    }
  }

  /** Takes the place of the network. It lists one ledger, and responds to nothing else. */
  static final class UnresponsiveRouter implements ClientInterceptor {
    @Override
    public <Q, R> ClientCall<Q, R> interceptCall(MethodDescriptor<Q, R> method, CallOptions options, Channel next) {
      return new ClientCall<>() {
        @Override
        public void start(Listener<R> listener, Metadata headers) {
          if (method.getFullMethodName().endsWith("/ListLedgers")) {
            ListLedgersResponse.Builder ledgers = ListLedgersResponse.newBuilder();
            ledgers.addLedgersBuilder().setLedger(1).setCode("EUR").setScale(2);
            listener.onMessage(method.parseResponse(ledgers.build().toByteString().newInput()));
            listener.onClose(Status.OK, new Metadata());
          }
        }

        @Override public void request(int count) {}
        @Override public void cancel(String message, Throwable cause) {}
        @Override public void halfClose() {}
        @Override public void sendMessage(Q message) {}
      };
    }
  }

  static Throwable errorOf(CompletableFuture<?> future) {
    return future.handle((result, error) -> error).join();
  }

  static void require(boolean holds, String claim) {
    if (!holds) {
      throw new AssertionError(claim);
    }
  }
}

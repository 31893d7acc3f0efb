import com.google.common.util.concurrent.Uninterruptibles;
import com.google.protobuf.ByteString;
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
import java.util.concurrent.TimeUnit;
import java.util.stream.Stream;
import postingengine.*;
import postingengine.v1.ListLedgersResponse;
import postingengine.v1.Outcome;
import postingengine.v1.SubscribeResponse;

/** Checks the parts of the Java client that the other clients do not have. It needs no server. */
public class ClientChecks {
  private static final Transfer PAYMENT = Transfer.of(Ids.newId(), Ids.newId(), Ids.newId(), "1.00", "EUR");

  public static void main(String[] arguments) {
    checkFake();
    checkFullQueue();
    checkExpiredRequestsLeaveTheQueue();
    checkLeaseLostWhileWaiting();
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

  static void checkExpiredRequestsLeaveTheQueue() {
    List<Transfer> chain = Collections.nCopies(64, PAYMENT);
    try (PostingClient client = PostingClient.builder("127.0.0.1:1").timeout(Duration.ofMinutes(5))
        .intercept(new UnresponsiveRouter()).alwaysShare().build()) {
      // Four posts keep their own calls forever, so the first post that ends has timed out in a queue or a shared call.
      PostingClient hurried = client.withTimeout(Duration.ofMillis(1));
      errorOf(CompletableFuture.anyOf(Stream.generate(() -> hurried.postAsync(PAYMENT)).limit(5).toArray(CompletableFuture[]::new)));
      for (int count = 0; count < 1100; count++) {
        PostingException error = (PostingException) errorOf(hurried.postChainAsync(chain));
        require(!error.reason().equals("QUEUE_FULL"), "expired requests take no room, but " + count + " filled the queue");
      }
    }
  }

  static void checkLeaseLostWhileWaiting() {
    try (PostingClient client = PostingClient.builder("127.0.0.1:1").intercept(new RevokingRouter()).build();
        EventStream events = client.events(new EventQuery().subscription("books"))) {
      Throwable error = errorOf(CompletableFuture.supplyAsync(events.iterator()::hasNext));
      require(error != null && error.getCause() instanceof NotAllowedException, "no event follows a lost lease: " + error);
    }
  }

  /** Grants a lease and rejects its renewal. It sends an event after the client's renewal thread has ended. */
  static final class RevokingRouter implements ClientInterceptor {
    private final CompletableFuture<Thread> renewal = new CompletableFuture<>();
    private volatile boolean isWaiting;

    @Override
    public <Q, R> ClientCall<Q, R> interceptCall(MethodDescriptor<Q, R> method, CallOptions options, Channel next) {
      return new ClientCall<>() {
        private Listener<R> listener;
        private int responses;

        @Override
        public void start(Listener<R> responseListener, Metadata headers) {
          listener = responseListener;
        }

        @Override
        public void request(int count) {
          if (method.getFullMethodName().endsWith("/Subscribe")) {
            SubscribeResponse.Builder response = SubscribeResponse.newBuilder();
            response.addNextBuilder().setPosition(responses);
            if (responses++ > 0) {
              isWaiting = true;
              Uninterruptibles.joinUninterruptibly(renewal.orTimeout(1, TimeUnit.MINUTES).join());
              response.setPacked(ByteString.copyFrom(new byte[128])).setPositions(ByteString.copyFrom(new byte[8]));
            }
            listener.onMessage(method.parseResponse(response.build().toByteString().newInput()));
          } else if (isWaiting && Thread.currentThread().getName().equals("postingengine-lease")) {
            renewal.complete(Thread.currentThread());
            listener.onClose(Status.PERMISSION_DENIED, new Metadata());
          } else {
            listener.onMessage(method.parseResponse(ByteString.EMPTY.newInput()));
            listener.onClose(Status.OK, new Metadata());
          }
        }

        @Override public void cancel(String message, Throwable cause) {}
        @Override public void halfClose() {}
        @Override public void sendMessage(Q message) {}
      };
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

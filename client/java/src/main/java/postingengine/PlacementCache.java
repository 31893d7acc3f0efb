package postingengine;

import static java.util.concurrent.TimeUnit.MILLISECONDS;
import static java.util.concurrent.TimeUnit.SECONDS;

import io.grpc.CallOptions;
import io.grpc.Channel;
import io.grpc.ClientCall;
import io.grpc.Deadline;
import io.grpc.Metadata;
import io.grpc.Status;
import java.util.UUID;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.atomic.AtomicReference;

/** Holds the placement that a router announces in the headers of a posting stream. Any thread may use it. */
final class PlacementCache {
  private static final long AGE_S_MAX = 30;
  private static final Metadata.Key<String> ROUTES =
      Metadata.Key.of("postingengine-claim-routes", Metadata.ASCII_STRING_MARSHALLER);
  private static final Metadata.Key<String> PLACEMENT_KEYS =
      Metadata.Key.of("postingengine-placement-keys", Metadata.ASCII_STRING_MARSHALLER);

  private final AtomicReference<Deadline> expiry = new AtomicReference<>(Deadline.after(0, SECONDS));
  private final CompletableFuture<Void> firstRead = new CompletableFuture<>();
  private final AtomicBoolean hasWarned = new AtomicBoolean();
  /** Null if the placement is unknown. */
  private volatile Placement placement;

  /** Returns a new id for a transfer from an account. All callers wait for the first read, and one for a later read. */
  UUID generateId(Calls calls, UUID debit) {
    Deadline current = expiry.get();
    if (current.isExpired() && expiry.compareAndSet(current, Deadline.after(AGE_S_MAX, SECONDS))) {
      try {
        refresh(calls);
      } finally {
        firstRead.complete(null);
      }
    }
    firstRead.join();
    Placement known = placement;
    if (known != null) {
      return known.generateId(debit);
    }
    if (Ids.hasPlacementKey(debit)) {
      return Ids.newKeyedId(debit);
    }
    if (!hasWarned.getAndSet(true)) {
      System.getLogger("postingengine").log(System.Logger.Level.WARNING,
          "newIdFor returns ordinary ids, which may need another group, until a router reports the placement of accounts");
    }
    return Ids.newId();
  }

  private void refresh(Calls calls) {
    Channel channel;
    try {
      channel = calls.routers().channel(calls.routers().choose(), calls.fetchToken());
    } catch (Fault withoutToken) {
      return; // The post reports this fault.
    }
    Deadline deadline = calls.newDeadline().minimum(Deadline.after(Retries.ATTEMPT_TIMEOUT_FIRST_MS, MILLISECONDS));
    var call = channel.newCall(Methods.STREAM_TRANSFERS, CallOptions.DEFAULT.withDeadline(deadline));
    CompletableFuture<Void> done = new CompletableFuture<>();
    call.start(new ClientCall.Listener<>() {
      @Override
      public void onHeaders(Metadata headers) {
        placement = Placement.parse(headers.get(ROUTES), headers.containsKey(PLACEMENT_KEYS));
        done.complete(null);
      }

      @Override
      public void onClose(Status status, Metadata trailers) {
        done.complete(null);
      }
    }, new Metadata());
    call.halfClose();
    done.join();
  }
}

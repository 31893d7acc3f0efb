package postingengine;

import static java.util.concurrent.TimeUnit.MILLISECONDS;
import static java.util.concurrent.TimeUnit.SECONDS;

import io.grpc.CallOptions;
import io.grpc.Channel;
import io.grpc.ChannelCredentials;
import io.grpc.ClientInterceptor;
import io.grpc.ClientInterceptors;
import io.grpc.Context;
import io.grpc.Deadline;
import io.grpc.Grpc;
import io.grpc.ManagedChannel;
import io.grpc.ManagedChannelBuilder;
import io.grpc.Metadata;
import io.grpc.Status.Code;
import io.grpc.stub.MetadataUtils;
import java.util.List;
import java.util.Set;
import java.util.stream.IntStream;
import postingengine.v1.ListLedgersRequest;

/** Holds the connections in the order of preference, and chooses the router for new calls. */
final class Routers implements AutoCloseable {
  static final int MESSAGE_BYTES_MAX = 16 << 20;
  /** How long a router may let attempts time out. One shorter timeout shows only that a caller had a short deadline. */
  private static final long UNRESPONSIVE_MS_MAX = 1000;
  private static final long PROBE_INTERVAL_FIRST_S = 2;
  private static final long PROBE_INTERVAL_S_MAX = 32;
  /** The reasons that concern the server itself. A failed connection has no reason. */
  private static final Set<String> FAILURE_REASONS = Set.of("", "ROUTER_CUT_OFF", "STOPPING", "STANDBY", "NOT_LEADER");
  private static final Metadata.Key<String> AUTHORIZATION =
      Metadata.Key.of("authorization", Metadata.ASCII_STRING_MARSHALLER);

  final PlacementCache placement = new PlacementCache();
  private final List<ManagedChannel> channels;
  private volatile int current;
  /** When the current router counts as unresponsive, or null if no attempt has timed out since its last response. */
  private Deadline unresponsiveAt;
  private Deadline probeAt = Deadline.after(0, SECONDS);
  /** When a router that the client has returned to counts as stable. */
  private Deadline stableAt = probeAt;
  private long probeIntervalS = PROBE_INTERVAL_FIRST_S;

  Routers(List<String> addresses, ChannelCredentials credentials, List<ClientInterceptor> interceptors) {
    channels = addresses.stream().map(address -> connect(address, credentials, interceptors)).toList();
  }

  private static ManagedChannel connect(
      String address, ChannelCredentials credentials, List<ClientInterceptor> interceptors) {
    String target = "dns:///" + address.replace("[", "%5B").replace("]", "%5D");
    ManagedChannelBuilder<?> builder = Grpc.newChannelBuilder(target, credentials)
        .intercept(interceptors)
        .maxInboundMessageSize(MESSAGE_BYTES_MAX)
        .keepAliveTime(10, SECONDS)
        .keepAliveTimeout(3, SECONDS)
        .disableRetry(); // The client must see every attempt to know whether an outcome is unknown.
    return RouterResolver.buildChannel(builder, address);
  }

  int count() {
    return channels.size();
  }

  int choose() {
    return current;
  }

  /** Returns the channel to a router. The bearer token may be null. */
  Channel channel(int router, String token) {
    if (token == null) {
      return channels.get(router);
    }
    Metadata headers = new Metadata();
    headers.put(AUTHORIZATION, "Bearer " + token);
    return ClientInterceptors.intercept(channels.get(router), MetadataUtils.newAttachHeadersInterceptor(headers));
  }

  /** Notes a response, and from time to time checks in the background whether a preferred router is back. */
  void recordSuccess(int router, String token) {
    synchronized (this) {
      if (router != current) {
        return;
      }
      unresponsiveAt = null;
      if (router == 0 || !probeAt.isExpired()) {
        return;
      }
      probeAt = Deadline.after(probeIntervalS, SECONDS);
    }
    Context.current().fork().run(() -> IntStream.range(0, router).forEach(preferred -> probe(preferred, token)));
  }

  private void probe(int router, String token) {
    channels.get(router).resetConnectBackoff();
    CallOptions options = CallOptions.DEFAULT.withDeadlineAfter(UNRESPONSIVE_MS_MAX, MILLISECONDS).withWaitForReady();
    ListLedgersRequest request = ListLedgersRequest.newBuilder().setPageSize(1).build();
    Attempt.startUnary(channel(router, token), Methods.LIST_LEDGERS, options, request).thenRun(() -> returnTo(router));
  }

  private synchronized void returnTo(int router) {
    if (router < current) {
      current = router;
      unresponsiveAt = null;
      stableAt = Deadline.after(PROBE_INTERVAL_S_MAX, SECONDS);
    }
  }

  /** Leaves the router if a transient fault shows that it has failed. Returns the router for the retry. */
  int recordFault(int router, Fault fault, Deadline started) {
    if (fault.wasQueued || fault.isDeclined) {
      return current;
    } else if (fault.code == Code.RESOURCE_EXHAUSTED || fault.reason.equals("FATE_UNKNOWN")) {
      return router; // The router may still be working on the request.
    } else if (fault.code == Code.DEADLINE_EXCEEDED && fault.reason.isEmpty()) {
      recordTimeout(router, started.offset(UNRESPONSIVE_MS_MAX, MILLISECONDS));
    } else if (FAILURE_REASONS.contains(fault.reason)) {
      leave(router);
      // gRPC's backoff of up to two minutes would make a router's restart cost that long.
      channels.get(router).resetConnectBackoff();
    }
    return (router + 1) % count();
  }

  private synchronized void recordTimeout(int router, Deadline limit) {
    if (router == current) {
      unresponsiveAt = unresponsiveAt == null ? limit : unresponsiveAt.minimum(limit);
      if (unresponsiveAt.isExpired()) {
        leave(router);
      }
    }
  }

  /** Moves new calls to the next router. Concurrent calls that failed at the same router move on only once. */
  synchronized void leave(int router) {
    if (router == current) {
      // The interval grows while a router passes probes, but fails calls.
      probeIntervalS = stableAt.isExpired() ? PROBE_INTERVAL_FIRST_S : Math.min(2 * probeIntervalS, PROBE_INTERVAL_S_MAX);
      probeAt = Deadline.after(probeIntervalS, SECONDS);
      unresponsiveAt = null;
      current = (router + 1) % count();
    }
  }

  boolean isClosed() {
    return channels.get(0).isShutdown();
  }

  @Override
  public void close() {
    channels.forEach(ManagedChannel::shutdownNow);
  }
}

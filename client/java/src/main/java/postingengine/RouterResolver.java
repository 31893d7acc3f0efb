package postingengine;

import static java.util.concurrent.TimeUnit.MILLISECONDS;

import io.grpc.ConnectivityState;
import io.grpc.EquivalentAddressGroup;
import io.grpc.ManagedChannel;
import io.grpc.ManagedChannelBuilder;
import io.grpc.NameResolver;
import io.grpc.Status;
import io.grpc.SynchronizationContext.ScheduledHandle;
import java.io.IOException;
import java.net.InetAddress;
import java.net.InetSocketAddress;
import java.net.URI;
import java.net.UnknownHostException;
import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.nio.file.Path;
import java.security.Security;
import java.util.Arrays;
import java.util.Collections;
import java.util.List;
import java.util.concurrent.atomic.AtomicReference;
import java.util.function.Supplier;

/**
 * Resolves a router's host name twice per second while its channel cannot connect, because a restarted router may have
 * a new address. Only the lookups run outside the channel's synchronization context.
 *
 * <p>gRPC's own resolver and the JVM each cache an address for 30 seconds, and both caches have only settings for the
 * whole JVM. This class replaces the first cache. The JVM's cache distinguishes upper and lower case, but DNS does not
 * (RFC 4343), so each interval uses another spelling of the name. If a JVM ignored case, it would only find the new
 * address later.
 *
 * <p>musl's hosts file distinguishes case, and sends another spelling to DNS, which may name another cluster. A spelling
 * therefore counts only after one has had an address of the exact name, and only if the hosts file does not give the
 * exact name its address.
 */
final class RouterResolver extends NameResolver {
  private static final long INTERVAL_MS = 500;
  /** Limits a name to 256 entries in the JVM's cache. A spelling then returns after two minutes. */
  private static final int VARIED_LETTERS_MAX = 8;
  private static final Path HOSTS_FILE = Path.of("/etc/hosts");

  private final String address;
  private final Args args;
  private final Supplier<ManagedChannel> channel;
  private Listener2 listener;
  private ScheduledHandle nextPoll;
  private boolean isLookupDue = true;
  /** Whether another spelling has had an address of the exact name. */
  private volatile boolean ignoresCase;
  private boolean isShutDown;

  private RouterResolver(String address, Args args, Supplier<ManagedChannel> channel) {
    this.address = address;
    this.args = args;
    this.channel = channel;
  }

  /** Builds a channel that resolves the host:port {@code address} with this class. */
  @SuppressWarnings("deprecation") // The replacement is a registry that the whole JVM shares.
  static ManagedChannel buildChannel(ManagedChannelBuilder<?> builder, String address) {
    AtomicReference<ManagedChannel> channel = new AtomicReference<>();
    builder.nameResolverFactory(new Factory() {
      @Override
      public NameResolver newNameResolver(URI target, Args args) {
        return new RouterResolver(address, args, channel::get);
      }

      @Override
      public String getDefaultScheme() {
        return "dns";
      }
    });
    channel.set(builder.build()); // gRPC starts the resolver only for the first call.
    return channel.get();
  }

  @Override
  public String getServiceAuthority() {
    return address;
  }

  @Override
  public void start(Listener2 listener) {
    this.listener = listener;
    poll();
  }

  @Override
  public void refresh() {
    isLookupDue = true;
  }

  @Override
  public void shutdown() {
    isShutDown = true;
    if (nextPoll != null) {
      nextPoll.cancel();
    }
  }

  /** Checks the channel's state, because gRPC requests no refresh while it dials an address that drops all packets. */
  private void poll() {
    ConnectivityState state = channel.get().getState(false);
    if (isLookupDue || state == ConnectivityState.CONNECTING || state == ConnectivityState.TRANSIENT_FAILURE) {
      isLookupDue = false;
      args.getOffloadExecutor().execute(this::lookUp);
    } else {
      schedulePoll();
    }
  }

  private void schedulePoll() {
    nextPoll = args.getSynchronizationContext()
        .schedule(this::poll, INTERVAL_MS, MILLISECONDS, args.getScheduledExecutorService());
  }

  private void lookUp() {
    int colon = address.lastIndexOf(':');
    String host = address.substring(0, colon);
    int port = Integer.parseInt(address.substring(colon + 1));
    try {
      List<EquivalentAddressGroup> groups =
          Arrays.stream(resolve(host)).map(ip -> new EquivalentAddressGroup(new InetSocketAddress(ip, port))).toList();
      finishLookup(() -> listener.onResult(ResolutionResult.newBuilder().setAddresses(groups).build()));
    } catch (UnknownHostException | RuntimeException error) {
      finishLookup(() -> {
        // The error ends the dialing of a stopped router's address, but would also close a working connection.
        if (channel.get().getState(false) != ConnectivityState.READY) {
          listener.onError(Status.UNAVAILABLE.withDescription("Unable to resolve host " + host).withCause(error));
        }
      });
    }
  }

  private void finishLookup(Runnable report) {
    args.getSynchronizationContext().execute(() -> {
      if (!isShutDown) {
        schedulePoll();
        report.run();
      }
    });
  }

  private InetAddress[] resolve(String host) throws UnknownHostException {
    String cachePolicy = Security.getProperty("networkaddress.cache.ttl");
    boolean pinsAddresses = cachePolicy != null && cachePolicy.strip().startsWith("-");
    if (pinsAddresses || host.startsWith("[")) {
      return InetAddress.getAllByName(host);
    }
    long interval = System.nanoTime() / MILLISECONDS.toNanos(INTERVAL_MS);
    String spelling = spell(host, 1 + Math.floorMod(interval, (1 << VARIED_LETTERS_MAX) - 1));
    InetAddress[] exact;
    try {
      exact = InetAddress.getAllByName(host);
    } catch (UnknownHostException error) {
      return InetAddress.getAllByName(spelling); // The JVM also caches that a name is unknown.
    }
    if (isInHostsFile(host, exact)) {
      return exact;
    }
    try {
      InetAddress[] varied = InetAddress.getAllByName(spelling);
      ignoresCase |= !spelling.equals(host) && !Collections.disjoint(List.of(exact), List.of(varied));
      return ignoresCase ? varied : exact;
    } catch (UnknownHostException error) {
      if (ignoresCase) {
        throw error; // The JVM still has the old address under the exact name.
      }
      return exact;
    }
  }

  /** Returns whether a line of the hosts file gives the name one of these addresses. */
  private static boolean isInHostsFile(String host, InetAddress[] addresses) {
    try {
      for (String line : Files.readAllLines(HOSTS_FILE, StandardCharsets.ISO_8859_1)) {
        List<String> words = List.of(line.replaceFirst("#.*", "").strip().split("\\s+"));
        if (words.lastIndexOf(host) > 0 && List.of(addresses).contains(InetAddress.getByName(words.get(0)))) {
          return true;
        }
      }
      return false;
    } catch (IOException error) {
      return false; // Windows keeps the file elsewhere, and ignores case in it.
    }
  }

  /** Returns the name with the case of its first letters switched according to the bits of {@code variant}. */
  private static String spell(String host, long variant) {
    char[] characters = host.toCharArray();
    for (int index = 0, bit = 0; index < characters.length && bit < VARIED_LETTERS_MAX; index++) {
      if (characters[index] < 128 && Character.isLetter(characters[index]) && (variant >> bit++ & 1) == 1) {
        characters[index] ^= 'a' ^ 'A';
      }
    }
    return new String(characters);
  }
}

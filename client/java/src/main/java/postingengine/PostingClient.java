package postingengine;

import io.grpc.ChannelCredentials;
import io.grpc.Deadline;
import io.grpc.InsecureChannelCredentials;
import io.grpc.Status;
import io.grpc.TlsChannelCredentials;
import java.io.IOException;
import java.math.BigDecimal;
import java.nio.file.Path;
import java.time.Duration;
import java.util.List;
import java.util.Optional;
import java.util.UUID;
import java.util.function.Supplier;
import java.util.function.UnaryOperator;
import java.util.regex.Matcher;
import java.util.regex.Pattern;
import java.util.stream.Stream;
import postingengine.v1.TransferFlag;

/**
 * A blocking client for a cluster. It is safe for concurrent use, so create one per process.
 *
 * <p>Every request that moves money carries an id that the caller chooses. The client retries with that id at all
 * routers until its timeout, and the engine applies each id at most once. A method that returns one {@link Result}
 * throws a {@link PostingException} unless the request took effect. After an {@link OutcomeUnknownException}, send the
 * same request with the same id again.
 */
public final class PostingClient implements AutoCloseable {
  /** The most transfers, accounts or ids that one call takes. */
  public static final int BATCH_ITEMS_MAX = 8190;

  private final Routers routers;
  private final LedgerCache ledgers;
  private final Reads reads;
  private final Writes writes;

  private PostingClient(Routers routers) {
    this.routers = routers;
    ledgers = new LedgerCache(routers);
    reads = new Reads(routers, ledgers);
    writes = new Writes(routers, ledgers);
  }

  /** Starts to configure a client. It uses the first "host:port" until that router fails, and then the next. */
  public static Builder builder(String... routers) {
    return new Builder(List.of(routers));
  }

  /** Creates an account. Creating it again with the same fields succeeds, and reports a replay. */
  public Result createAccount(Account account) {
    return Writes.requireSuccess(createAccounts(List.of(account))).get(0);
  }

  /** Creates accounts independently of each other. Check each result, as with {@link #postBatch}. */
  public List<Result> createAccounts(List<Account> accounts) {
    return writes.createAccounts(accounts, routers.newDeadline());
  }

  /** Changes an account that was read earlier, unless it has changed since. A retry must pass the same state. */
  public Result updateAccount(AccountState state, AccountChange change) {
    return writes.updateAccount(state, change, routers.newDeadline());
  }

  /** Posts one transfer of any kind. It returns only if the transfer took effect, now or earlier. */
  public Result post(Transfer transfer) {
    return postChain(List.of(transfer)).get(0);
  }

  /**
   * Posts transfers independently of each other, and returns one result per transfer, in order.
   *
   * <p>Check each result, because this method throws only if a transfer cannot be encoded or no router responds.
   */
  public List<Result> postBatch(List<Transfer> transfers) {
    return writes.postBatch(transfers, routers.newDeadline());
  }

  /** Posts transfers atomically: all legs take effect, or none does and the exception describes the cause. */
  public List<Result> postChain(List<Transfer> legs) {
    return writes.postChain(legs, routers.newDeadline());
  }

  /** Reserves the transfer's amount until it is committed, is released or expires. Duration.ZERO never expires. */
  public Result reserve(Transfer reservation, Duration expiresAfter) {
    return post(reservation.asReservation(expiresAfter));
  }

  /** Posts all that remains of a reservation. The id is the commit's own id. */
  public Result commit(UUID id, Transfer reservation) {
    return post(reservation.newCommit(id));
  }

  /** Posts a part of a reservation, and releases the remaining amount. The id is the commit's own id. */
  public Result commit(UUID id, Transfer reservation, BigDecimal part) {
    return post(reservation.newCommit(id, part));
  }

  /**
   * Sets the total of an open reservation, including any committed part. The id is the adjustment's own id.
   *
   * <p>An increase is checked like a new reservation, and a refusal leaves the reservation as it was. The duration sets
   * a new expiry, counted from now, and Duration.ZERO keeps the current one.
   */
  public Result adjust(UUID id, Transfer reservation, BigDecimal newAmount, Duration expiresAfter) {
    return post(reservation.newAdjustment(id, newAmount, expiresAfter));
  }

  /** Makes the remaining amount of a reservation available again. The id is the release's own id. */
  public Result release(UUID id, Transfer reservation) {
    return post(reservation.newRelease(id));
  }

  /**
   * Moves back all that remains of a posted transfer or commit. The id is the reversal's own id.
   *
   * @throws NotFoundException if the original does not exist
   * @throws InvalidRequestException for the id of a payment with several sources or parts: see {@link Refunds}
   */
  public Result reverse(UUID id, UUID original) {
    return lookUpAndReverse(original, transfer -> transfer.newReversal(id));
  }

  /**
   * Moves back a part of a posted transfer or commit. The id is the reversal's own id.
   *
   * @throws NotFoundException if the original does not exist
   * @throws InvalidRequestException for the id of a payment with several sources or parts: see {@link Refunds}
   */
  public Result reverse(UUID id, UUID original, BigDecimal part) {
    return lookUpAndReverse(original, transfer -> transfer.newReversal(id, part));
  }

  /**
   * Pays from several accounts in order, all or nothing, and returns one result per source.
   *
   * <p>Each source pays what it has available, and the last source pays the rest or refuses the payment. The amount
   * moved in each result is that source's part, which may be zero. The sources replace the payment's debit account. The
   * first leg has the payment's id.
   */
  public List<Result> postFrom(List<UUID> sources, Transfer payment) {
    return postChain(Sources.buildLegs(sources, payment));
  }

  /** Like {@link #postFrom}, but makes one reservation per source. End the hold with commitFrom or releaseFrom. */
  public List<Result> reserveFrom(List<UUID> sources, Transfer reservation, Duration expiresAfter) {
    return postFrom(sources, reservation.asReservation(expiresAfter));
  }

  /** Looks up a hold from {@link #reserveFrom}, and posts all of it. The id is the commit's own id. */
  public List<Result> commitFrom(UUID id, UUID hold) {
    return endHold(id, hold, null);
  }

  /**
   * Posts a part of a hold from {@link #reserveFrom}, in the order of its sources, and releases the rest.
   *
   * <p>A source whose reservation has ended is skipped, but the commit is refused if it needs money that expired or was
   * released. A source that pays nothing reports the amount released as moved, so do not add up the results.
   */
  public List<Result> commitFrom(UUID id, UUID hold, BigDecimal part) {
    return endHold(id, hold, requireAboveZero(part));
  }

  /** Looks up a hold from {@link #reserveFrom}, and releases its open reservations. The id is the release's own id. */
  public List<Result> releaseFrom(UUID id, UUID hold) {
    return endHold(id, hold, BigDecimal.ZERO);
  }

  /**
   * Looks up a hold and builds the legs of {@link #commitFrom(UUID, UUID)}, but posts nothing.
   *
   * <p>Add metadata or {@link Transfer#withBalances} to the legs, and pass them to {@link #postChain}. For a retry, call
   * this method again with the same id.
   */
  public List<Transfer> newCommitFrom(UUID id, UUID hold) {
    return buildEnding(id, hold, null, routers.newDeadline());
  }

  /** Like {@link #newCommitFrom(UUID, UUID)}, but the legs post only a part of the hold and release the rest. */
  public List<Transfer> newCommitFrom(UUID id, UUID hold, BigDecimal part) {
    return buildEnding(id, hold, requireAboveZero(part), routers.newDeadline());
  }

  /** Like {@link #newCommitFrom(UUID, UUID)}, but builds the legs of {@link #releaseFrom}. */
  public List<Transfer> newReleaseFrom(UUID id, UUID hold) {
    return buildEnding(id, hold, BigDecimal.ZERO, routers.newDeadline());
  }

  /** Reads an account with its balances. */
  public Optional<AccountState> getAccount(UUID id) {
    return getAccounts(List.of(id)).get(0);
  }

  /** Reads accounts in the order of their ids. */
  public List<Optional<AccountState>> getAccounts(List<UUID> ids) {
    return reads.getAccounts(ids, routers.newDeadline());
  }

  /**
   * Reads a transfer, whether it took effect or was refused.
   *
   * <p>An empty result does not settle an unknown outcome, because the request may still be on its way. Post the
   * transfer again instead.
   */
  public Optional<StoredTransfer> getTransfer(UUID id) {
    return getTransfers(List.of(id)).get(0);
  }

  /** Reads transfers in the order of their ids. */
  public List<Optional<StoredTransfer>> getTransfers(List<UUID> ids) {
    return reads.getTransfers(ids, routers.newDeadline());
  }

  /**
   * Reads transfers like {@link #getTransfers}, but usually from only one group if they involve the account. That lookup
   * reports no duplicates. Transfers of other accounts are still found.
   */
  public List<Optional<StoredTransfer>> getTransfersNear(UUID account, List<UUID> ids) {
    return reads.getTransfersNear(account, ids, routers.newDeadline());
  }

  /**
   * Reads all legs of a chain in order, given the id of any leg. An unlinked transfer is returned alone.
   *
   * @throws NotFoundException if no transfer has this id
   */
  public List<StoredTransfer> getChain(UUID id) {
    return reads.getChain(id, routers.newDeadline());
  }

  /** Reads an account's entries. The stream fetches pages as needed, each with its own timeout. */
  public Stream<Entry> statement(StatementQuery query) {
    return reads.statement(query);
  }

  /** Searches for transfers, in booking order. The stream fetches pages as needed, each with its own timeout. */
  public Stream<StoredTransfer> findTransfers(TransferQuery query) {
    return reads.findTransfers(query);
  }

  /** Searches for accounts. The stream fetches pages as needed, each with its own timeout. */
  public Stream<AccountState> findAccounts(AccountQuery query) {
    return reads.findAccounts(query);
  }

  /**
   * Reads who changed an account and when. The stream fetches pages as needed, each with its own timeout. For the
   * account's declined payments, see {@link TransferQuery#onlyRefusals}.
   */
  public Stream<AccountRevision> accountHistory(UUID account, boolean newestFirst) {
    return reads.accountHistory(account, newestFirst);
  }

  /**
   * Adds up the balances of many accounts. Each transfer counts on both sides or on neither, even while payments run.
   * A past time takes longer the more transfers were booked after it, so it may need a long timeout.
   */
  public Totals totals(TotalsQuery query) {
    return reads.totals(query, routers.newDeadline());
  }

  /** Opens a stream of events, which the caller must close. */
  public EventStream events(EventQuery query) {
    return new EventStream(routers, ledgers, query);
  }

  /** Reads the cluster's ledgers. */
  public List<Ledger> ledgers() {
    return ledgers.readAll(routers.newDeadline());
  }

  /** Closes the connections. Writes that are still in flight end with an {@link OutcomeUnknownException}. */
  @Override
  public void close() {
    routers.close();
  }

  private List<Result> endHold(UUID id, UUID hold, BigDecimal amount) {
    Deadline deadline = routers.newDeadline();
    return writes.postChain(buildEnding(id, hold, amount, deadline), deadline);
  }

  private List<Transfer> buildEnding(UUID id, UUID hold, BigDecimal amount, Deadline deadline) {
    List<StoredTransfer> reservations = reads.getChain(hold, deadline);
    List<StoredTransfer> earlierAttempt = Sources.hasChanged(reservations) ? findChain(id, deadline) : List.of();
    return Sources.buildEnding(id, reservations, amount, earlierAttempt);
  }

  private static BigDecimal requireAboveZero(BigDecimal part) {
    if (Fields.required("amount", part).signum() <= 0) {
      throw Fields.invalid("amount", "must be above zero", part);
    }
    return part;
  }

  /** Returns the legs of a chain, or none for an unused id. */
  private List<StoredTransfer> findChain(UUID id, Deadline deadline) {
    try {
      return reads.getChain(id, deadline);
    } catch (NotFoundException unused) {
      return List.of();
    }
  }

  private Result lookUpAndReverse(UUID original, UnaryOperator<Transfer> toReversal) {
    Deadline deadline = routers.newDeadline();
    StoredTransfer stored = reads.getTransfers(List.of(original), deadline).get(0).orElseThrow(() ->
        new NotFoundException(new Fault(Status.Code.NOT_FOUND, "the transfer " + original + " does not exist", null)));
    if (!stored.duplicates().isEmpty()) {
      throw Fields.invalid("followed", "names several transfers: select one, and post its newReversal", original);
    }
    if (stored.transfer().flags().contains(TransferFlag.TRANSFER_FLAG_LINKED)) {
      Refunds.requireSingleLeg(original, reads.getChain(original, deadline));
    }
    return writes.postChain(List.of(toReversal.apply(stored.transfer())), deadline).get(0);
  }

  /** Collects the settings of a client. */
  public static final class Builder {
    private static final Pattern ADDRESS = Pattern.compile("(?:[\\w.-]+|\\[[\\p{XDigit}:.]+]):([1-9][0-9]{0,4})");
    private static final Duration TIMEOUT_MAX = Duration.ofDays(365);

    private final List<String> addresses;
    private Duration timeout = Duration.ofSeconds(10);
    private ChannelCredentials credentials = InsecureChannelCredentials.create();
    private Supplier<String> token;

    private Builder(List<String> addresses) {
      this.addresses = addresses;
    }

    /** Limits each call, including its retries. The default is 10 seconds. */
    public Builder timeout(Duration limit) {
      if (limit.compareTo(Duration.ofMillis(1)) < 0 || limit.compareTo(TIMEOUT_MAX) > 0) {
        throw Fields.invalid("timeout", "must be from one millisecond to one year", limit);
      }
      timeout = limit;
      return this;
    }

    /** Turns on TLS without a client certificate, for callers that present a token. The file is in PEM format. */
    public Builder tls(Path ca) throws IOException {
      return credentials(TlsChannelCredentials.newBuilder().trustManager(ca.toFile()).build());
    }

    /** Turns on TLS with a client certificate. The PEM files are read once. */
    public Builder tls(Path ca, Path cert, Path key) throws IOException {
      TlsChannelCredentials.Builder tls = TlsChannelCredentials.newBuilder().trustManager(ca.toFile());
      return credentials(tls.keyManager(cert.toFile(), key.toFile()).build());
    }

    /** Uses your own gRPC credentials, for example with a key manager that reloads a renewed certificate. */
    public Builder credentials(ChannelCredentials channelCredentials) {
      credentials = Fields.required("credentials", channelCredentials);
      return this;
    }

    /** Presents a bearer token, which requires TLS. The supplier is called for each attempt, so it should cache. */
    public Builder token(Supplier<String> supplier) {
      token = Fields.required("token", supplier);
      return this;
    }

    /** Creates the client. It does not wait for a connection, so it succeeds even if the routers are down. */
    public PostingClient build() {
      if (addresses.isEmpty()) {
        throw Fields.invalid("routers", "must list at least one host:port", addresses);
      }
      for (String address : addresses) {
        Matcher parts = ADDRESS.matcher(address);
        if (!parts.matches() || Integer.parseInt(parts.group(1)) > 65535) {
          throw Fields.invalid("routers", "must each be host:port", address);
        }
      }
      if (token != null && credentials instanceof InsecureChannelCredentials) {
        throw Fields.invalid("token", "requires TLS, because it would be sent unencrypted", "no TLS");
      }
      return new PostingClient(new Routers(addresses, credentials, token, timeout));
    }
  }
}

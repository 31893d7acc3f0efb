package postingengine;

import io.grpc.ChannelCredentials;
import io.grpc.ClientInterceptor;
import io.grpc.Deadline;
import io.grpc.InsecureChannelCredentials;
import io.grpc.Status;
import io.grpc.TlsChannelCredentials;
import java.io.IOException;
import java.math.BigDecimal;
import java.nio.file.Path;
import java.time.Duration;
import java.time.Instant;
import java.time.LocalDate;
import java.util.ArrayList;
import java.util.List;
import java.util.Optional;
import java.util.UUID;
import java.util.concurrent.CompletableFuture;
import java.util.function.BiFunction;
import java.util.function.Function;
import java.util.function.Supplier;
import java.util.function.UnaryOperator;
import java.util.regex.Matcher;
import java.util.regex.Pattern;
import java.util.stream.Stream;
import postingengine.v1.Basis;
import postingengine.v1.GetPaymentRequest;
import postingengine.v1.GetPaymentResponse;
import postingengine.v1.Payment;
import postingengine.v1.PaymentResult;
import postingengine.v1.TransferFlag;

/**
 * A client for a cluster. Create one per process, because its concurrent posts and reads share calls.
 *
 * <p>Every request that moves money carries an id that the caller chooses. The client retries with that id at all
 * routers until its timeout, and the engine applies each id at most once. A method that returns one {@link Result}
 * throws a {@link PostingException} unless the request took effect. After an {@link OutcomeUnknownException}, send the
 * same request with the same id again.
 */
public class PostingClient implements AutoCloseable {
  /** The most transfers, accounts or ids that one call takes. */
  public static final int BATCH_ITEMS_MAX = 8190;
  /** The most payments that one call takes. */
  public static final int PAYMENTS_MAX = 1000;

  private final Calls calls;
  private final LedgerCache ledgers;
  private final Reads reads;
  private final Writes writes;
  /** Serves the lookups that precede a write, which must never be stale. */
  private final Reads currentReads;

  /**
   * Creates a fake without routers, for unit tests. Override the methods that your code calls, with {@link FakeResults}.
   *
   * <p>{@link #postChain} also serves post, reserve, commit, adjust, release, postFrom and reserveFrom. An asynchronous
   * method calls its blocking form, and a view is the fake itself. Other methods throw UnsupportedOperationException.
   */
  protected PostingClient() {
    this(new Calls(null, null, null, Duration.ZERO, false), null, ReadConsistency.LINEARIZABLE, null);
  }

  private PostingClient(Calls calls, LedgerCache cache, ReadConsistency consistency, Runnable unorderedListener) {
    this.calls = calls;
    ledgers = new LedgerCache(calls, cache);
    reads = new Reads(calls, ledgers, consistency, unorderedListener);
    currentReads = new Reads(calls, ledgers, ReadConsistency.LINEARIZABLE, null);
    writes = new Writes(calls, ledgers);
  }

  /** Starts to configure a client, which uses the first "host:port" whose router works. */
  public static Builder builder(String... routers) {
    return new Builder(List.of(routers));
  }

  /** Returns a view of this client with another time limit per call. A view is cheap, and shares the connections. */
  public PostingClient withTimeout(Duration limit) {
    return isFake() ? this : withCalls(calls.withTimeout(Builder.checkTimeout(limit)));
  }

  /** Returns a view of this client whose lookups, statements and searches have this consistency. */
  public PostingClient withConsistency(ReadConsistency consistency) {
    return isFake() ? this : new PostingClient(calls, ledgers, Fields.required("consistency", consistency), reads.unorderedListener());
  }

  /**
   * Returns a view whose reads of accounts, balances, pages and totals run a listener before they complete, if the
   * groups' times were too far apart for the read to show one point in time. One read may run it several times, and an
   * asynchronous read may run it on any thread.
   */
  public PostingClient withUnorderedListener(Runnable listener) {
    return isFake() ? this : new PostingClient(calls, ledgers, reads.consistency(), Fields.required("listener", listener));
  }

  private PostingClient withCalls(Calls changed) {
    return new PostingClient(changed, ledgers, reads.consistency(), reads.unorderedListener());
  }

  /** Creates an account. Creating it again with the same fields succeeds, and reports a replay. */
  public Result createAccount(Account account) {
    return Writes.requireSuccess(createAccounts(List.of(account))).get(0);
  }

  /** Creates accounts independently of each other. Check each result, as with {@link #postBatch}. */
  public List<Result> createAccounts(List<Account> accounts) {
    return writes.createAccounts(accounts, calls.newDeadline());
  }

  /** Changes an account that was read earlier, unless it has changed since. A retry must pass the same state. */
  public Result updateAccount(AccountState state, AccountChange change) {
    return writes.updateAccount(state, change, calls.newDeadline());
  }

  /**
   * Like {@link Ids#newId}, but the id is cheap to check for a transfer from an account. With unique_ids and several
   * groups, it usually saves a round trip. For every leg of a chain, pass the first leg's debit account.
   *
   * <p>Every 30 seconds, one call reads the placement of accounts from a router, and waits for at most three seconds. If
   * that read fails, the id is random and has the account's placement key. If the account has no key either, the client
   * logs a warning and returns an ordinary id, which is valid for any transfer.
   */
  public UUID newIdFor(UUID debit) {
    Fields.required("debit", debit);
    return isFake() ? Ids.newId() : calls.routers().placement.generateId(calls, debit);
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
    return writes.postBatch(transfers, false, calls.newDeadline());
  }

  /**
   * Like {@link #postBatch}, but every account sees its transfers in the order of the batch, at any size. It is slower
   * on several groups, because transfers with a common account take turns.
   */
  public List<Result> postBatchInOrder(List<Transfer> transfers) {
    return writes.postBatch(transfers, true, calls.newDeadline());
  }

  /** Posts transfers atomically: all legs take effect, or none does and the exception describes the cause. */
  public List<Result> postChain(List<Transfer> legs) {
    Deadline deadline = calls.newDeadline();
    try {
      return writes.postChain(legs, deadline);
    } catch (OutcomeException error) {
      return repeatRefund(legs, error, deadline);
    }
  }

  /**
   * Posts a payment, or commits, releases, adjusts or refunds an earlier one. The server builds its legs.
   *
   * <p>It returns only if the payment took effect, or would in a dry run. {@link #postPayments} also returns the result
   * of a refusal, which names a failed condition.
   *
   * @throws NotFoundException if the earlier payment does not exist
   */
  public PaymentResult postPayment(Payment payment, PaymentOption... options) {
    return postPayments(List.of(Fields.required("payment", payment)), options).get(0).orThrow();
  }

  /**
   * Posts up to 1000 payments independently of each other, and returns one response per payment, in order.
   *
   * <p>Check each response, because this method throws only if an id is invalid or no attempt got any results.
   */
  public List<PaymentResponse> postPayments(List<Payment> payments, PaymentOption... options) {
    return writes.postPayments(payments, List.of(options), calls.newDeadline());
  }

  /**
   * Reads the payment that a transfer belongs to, with its legs, its state and its later commits and refunds.
   *
   * @param id a UUID, name:TEXT or key:KEY~TEXT, as in a payment
   * @throws NotFoundException if no transfer has the id
   */
  public GetPaymentResponse getPayment(String id) {
    GetPaymentRequest request = GetPaymentRequest.newBuilder().setId(Fields.required("id", id)).build();
    return calls.read(calls.newDeadline(), attempt -> attempt.call(Methods.GET_PAYMENT, request));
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
   * <p>Each source pays what it has available, and the last source pays the rest. That source can go negative, unless
   * its balance limit refuses the whole payment. The amount moved in each result is that source's part, which may be
   * zero. The sources replace the payment's debit account. The first leg has the payment's id.
   */
  public List<Result> postFrom(List<UUID> sources, Transfer payment) {
    return postChain(Sources.buildLegs(sources, payment));
  }

  /** Builds the legs of {@link #postFrom}, or those of {@link #reserveFrom} for a reservation, but posts nothing. */
  public List<Transfer> newPaymentFrom(List<UUID> sources, Transfer payment) {
    return Sources.buildLegs(sources, payment);
  }

  /**
   * Pays to up to 100 accounts in order, all or nothing, and returns one result per leg.
   *
   * <p>Each destination receives at most its debt or its cap, and the last one receives the rest. An account with a
   * maximum balance, or with an overdraft limit on credits, needs a cap. Without caps, there is one leg per destination.
   * With caps, a destination may have no leg or several legs. The destinations replace the payment's credit account. The
   * first leg has the payment's id.
   */
  public List<Result> postTo(List<Destination> destinations, Transfer payment) {
    List<Transfer> legs = Destination.buildLegs(destinations, payment);
    Destination.checkDebts(this, destinations, payment.id());
    return postChain(legs);
  }

  /**
   * Builds the legs of {@link #postTo}, but posts nothing. If there are more than 300 legs, postTo and the servers use
   * one leg per destination instead, so a retry through them gets a conflict.
   */
  public List<Transfer> newPaymentTo(List<Destination> destinations, Transfer payment) {
    return Destination.buildTranches(destinations, payment);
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
    return buildEnding(id, hold, null, calls.newDeadline());
  }

  /** Like {@link #newCommitFrom(UUID, UUID)}, but the legs post only a part of the hold and release the rest. */
  public List<Transfer> newCommitFrom(UUID id, UUID hold, BigDecimal part) {
    return buildEnding(id, hold, requireAboveZero(part), calls.newDeadline());
  }

  /** Like {@link #newCommitFrom(UUID, UUID)}, but builds the legs of {@link #releaseFrom}. */
  public List<Transfer> newReleaseFrom(UUID id, UUID hold) {
    return buildEnding(id, hold, BigDecimal.ZERO, calls.newDeadline());
  }

  /**
   * Annotates or redacts a stored transfer, which needs the role "annotate".
   *
   * @throws AnnotationRefusedException unless the change took effect, now or earlier
   * @throws NotFoundException if the transfer does not exist
   */
  public AnnotationResult annotate(AnnotationChange change) {
    return annotateBatch(List.of(change)).get(0).orThrow();
  }

  /**
   * Applies up to 1000 changes, and returns one result per change, in order. Check each result.
   *
   * <p>If a change is invalid or its transfer does not exist, no change is applied, and the exception names that item.
   */
  public List<AnnotationResult> annotateBatch(List<AnnotationChange> changes) {
    return calls.exchange(calls.newDeadline(), new AnnotationCall(changes));
  }

  /**
   * Reads the latest 1000 changes of a transfer's annotations, and its redaction, oldest first.
   *
   * @throws NotFoundException if the transfer does not exist
   */
  public List<AnnotationRevision> annotationHistory(UUID transfer) {
    return reads.annotationHistory(transfer, calls.newDeadline());
  }

  /** Reads an account with its balances. */
  public Optional<AccountState> getAccount(UUID id) {
    return getAccounts(List.of(id)).get(0);
  }

  /** Reads an account's amounts, which costs less than {@link #getAccount}. */
  public Optional<AccountBalance> getBalance(UUID account) {
    return reads.getBalance(account, calls.newDeadline());
  }

  /**
   * Reads an account's posted balance at a booking time or value date, inclusive.
   *
   * @throws NotFoundException if the account does not exist
   */
  public BigDecimal getBalanceAt(UUID account, Instant time, Basis basis) {
    return reads.getBalanceAt(account, time, basis, calls.newDeadline());
  }

  /** Reads accounts in the order of their ids. */
  public List<Optional<AccountState>> getAccounts(List<UUID> ids) {
    return reads.getAccounts(ids, calls.newDeadline());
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
    return reads.getTransfers(null, ids, calls.newDeadline());
  }

  /**
   * Reads transfers like {@link #getTransfers}, but usually from only one group if they involve the account. That lookup
   * reports no duplicates. Transfers of other accounts are still found.
   */
  public List<Optional<StoredTransfer>> getTransfersNear(UUID account, List<UUID> ids) {
    return reads.getTransfers(Fields.required("account", account), ids, calls.newDeadline());
  }

  /**
   * Reads all legs of a chain in order, given the id of any leg. An unlinked transfer is returned alone.
   *
   * @throws NotFoundException if no transfer has this id
   */
  public List<StoredTransfer> getChain(UUID id) {
    return reads.getChain(id, calls.newDeadline());
  }

  /** Reads an account's entries. The stream fetches pages as needed, each with its own timeout. */
  public Stream<Entry> statement(StatementQuery query) {
    return Pages.stream(reads.statement(query));
  }

  /** Searches for transfers, in booking order. The stream fetches pages as needed, each with its own timeout. */
  public Stream<StoredTransfer> findTransfers(TransferQuery query) {
    return Pages.stream(reads.findTransfers(query));
  }

  /** Searches for accounts. The stream fetches pages as needed, each with its own timeout. */
  public Stream<AccountState> findAccounts(AccountQuery query) {
    return Pages.stream(reads.findAccounts(query));
  }

  /**
   * Reads who changed an account and when. The stream fetches pages as needed, each with its own timeout. For the
   * account's declined payments, see {@link TransferQuery#onlyRefusals}.
   */
  public Stream<AccountRevision> accountHistory(UUID account, boolean newestFirst) {
    return Pages.stream(reads.accountHistory(account, newestFirst, 0));
  }

  /** Reads one page of {@link #statement}. The cursor is null at first, and then the last page's nextCursor. */
  public ResultPage<Entry> statementPage(StatementQuery query, String cursor) {
    return Pages.read(reads.statement(query), cursor);
  }

  /** Reads one page of {@link #findTransfers}. The cursor is null at first, and then the last page's nextCursor. */
  public ResultPage<StoredTransfer> findTransfersPage(TransferQuery query, String cursor) {
    return Pages.read(reads.findTransfers(query), cursor);
  }

  /** Reads one page of {@link #findAccounts}. The cursor is null at first, and then the last page's nextCursor. */
  public ResultPage<AccountState> findAccountsPage(AccountQuery query, String cursor) {
    return Pages.read(reads.findAccounts(query), cursor);
  }

  /** Reads one page of {@link #accountHistory}. The cursor is null at first, and then the last page's nextCursor. */
  public ResultPage<AccountRevision> accountHistoryPage(UUID account, boolean newestFirst, int pageSize, String cursor) {
    return Pages.read(reads.accountHistory(account, newestFirst, pageSize), cursor);
  }

  /**
   * Adds up the balances of many accounts. Each transfer counts on both sides or on neither, even while payments run.
   * A past time takes longer the more transfers were booked after it, so it may need a long timeout.
   */
  public Totals totals(TotalsQuery query) {
    return reads.totals(query, calls.newDeadline());
  }

  /** Returns the totals per account code, and each ledger's statements by the cluster's chart of accounts. */
  public FinancialReport financialReport(TotalsQuery query) {
    return reads.financialReport(query, calls.newDeadline());
  }

  /** Returns one total per ledger, account code and current value of a key in the accounts' metadata. */
  public List<Totals.MetadataTotal> totalsByMetadata(String key, TotalsQuery query) {
    return reads.totalsByMetadata(key, query, calls.newDeadline());
  }

  /** Opens a stream of events, which the caller must close. */
  public EventStream events(EventQuery query) {
    return new EventStream(calls, ledgers, query, false);
  }

  /** Opens a stream of each account's entries in order, which the caller must close. It cannot include refusals. */
  public EntryStream entries(EventQuery query) {
    return new EntryStream(new EventStream(calls, ledgers, query, true));
  }

  /** Reads the chart of accounts and the locked period. */
  public BookSettings bookSettings() {
    return BookSettings.read(calls);
  }

  /**
   * Replaces the chart of accounts, which needs the role "operate".
   *
   * @throws OutcomeUnknownException if some groups may not have the change, so that you must call it again
   */
  public BookSettings setChart(List<ChartCode> chart) {
    return BookSettings.setChart(calls, chart);
  }

  /**
   * Locks a day and all earlier days, which needs the role "operate". A transfer that is dated in those days is then
   * refused with PERIOD_LOCKED, even with the flag LATE.
   *
   * @throws OutcomeUnknownException if some groups may not have the lock, so that you must call it again
   */
  public BookSettings lockPeriod(LocalDate lastDay) {
    return BookSettings.lock(calls, lastDay);
  }

  /**
   * Unlocks a day and all later days, which needs the role "unlock".
   *
   * @throws OutcomeUnknownException if some groups may still have the lock, so that you must call it again
   */
  public BookSettings unlockPeriod(LocalDate firstDay) {
    return BookSettings.unlock(calls, firstDay);
  }

  /** Reads the closed business days and the next day to close. */
  public ClosedDays days() {
    return ClosedDays.read(calls);
  }

  /**
   * Permanently closes the next business day after it has ended, which needs the role "operate".
   *
   * @throws OutcomeUnknownException if some groups may still book into the day, so that you must call it again
   */
  public ClosedDays closeDay(LocalDate date) {
    return ClosedDays.close(calls, date);
  }

  /**
   * Reads the report of a closed day, which needs the role "audit".
   *
   * @param knownAt the same day, or a later closed day up to which backdated transfers restate the report
   */
  public DayReport dayReport(LocalDate date, LocalDate knownAt) {
    return reads.dayReport(date, knownAt, calls.newDeadline());
  }

  /**
   * Like {@link #post}, but does not block. The future fails with the exception that post would throw.
   *
   * <p>Unfinished calls have no order. After you cancel the future, the outcome is unknown. Futures complete on a small
   * pool of the client, so give a callback that blocks an executor of your own.
   */
  public CompletableFuture<Result> postAsync(Transfer transfer) {
    return startPost(() -> post(transfer), List.of(transfer), results -> Writes.requireSuccess(results).get(0));
  }

  /** Like {@link #postChain}, but does not block. See {@link #postAsync}. */
  public CompletableFuture<List<Result>> postChainAsync(List<Transfer> legs) {
    if (legs instanceof BackwardRefund) {
      return startAsync(() -> postChain(legs), (view, deadline) -> view.startRefund(legs, deadline));
    }
    return startPost(() -> postChain(legs), Writes.link(legs), Writes::requireSuccess);
  }

  /** Like {@link #postBatch}, but does not block. See {@link #postAsync}. */
  public CompletableFuture<List<Result>> postBatchAsync(List<Transfer> transfers) {
    return startPost(() -> postBatch(transfers), List.copyOf(transfers), results -> results);
  }

  /** Like {@link #getAccount}, but does not block. */
  public CompletableFuture<Optional<AccountState>> getAccountAsync(UUID id) {
    return startAsync(() -> getAccount(id), (view, deadline) -> AsyncCall.start(view.calls, deadline,
        () -> view.reads.prepareAccounts(List.of(id), false), lookups -> view.reads.toAccount(lookups.get(0), deadline)));
  }

  /** Like {@link #getBalance}, but does not block. */
  public CompletableFuture<Optional<AccountBalance>> getBalanceAsync(UUID id) {
    return startAsync(() -> getBalance(id), (view, deadline) -> AsyncCall.start(view.calls, deadline,
        () -> view.reads.prepareAccounts(List.of(id), true), lookups -> view.reads.toBalance(lookups.get(0), deadline)));
  }

  /** Like {@link #getTransfer}, but does not block. */
  public CompletableFuture<Optional<StoredTransfer>> getTransferAsync(UUID id) {
    return startAsync(() -> getTransfer(id), (view, deadline) -> AsyncCall.start(view.calls, deadline,
        () -> view.reads.prepareTransfers(null, List.of(id)), lookups -> view.reads.toTransfer(lookups.get(0), deadline)));
  }

  /** Reads the cluster's ledgers. */
  public List<Ledger> ledgers() {
    return ledgers.readAll(calls.newDeadline());
  }

  /** Closes the connections. Writes that are still in flight end with an {@link OutcomeUnknownException}. */
  @Override
  public void close() {
    if (!isFake()) {
      calls.routers().close();
    }
  }

  private boolean isFake() {
    return calls.routers() == null;
  }

  private <V> CompletableFuture<V> startPost(Supplier<V> fake, List<Transfer> transfers, Function<List<Result>, V> convert) {
    return startAsync(fake, (view, deadline) ->
        AsyncCall.start(view.calls, deadline, () -> view.writes.prepareBatch(transfers, false, deadline), convert));
  }

  private CompletableFuture<List<Result>> startRefund(List<Transfer> legs, Deadline deadline) {
    List<Transfer> linked = Writes.link(legs);
    return AsyncCall.start(calls, deadline, () -> writes.prepareBatch(linked, false, deadline), results -> {
      try {
        return Writes.requireSuccess(results);
      } catch (OutcomeException error) {
        return repeatRefund(legs, error, deadline); // It blocks, but only after a conflict.
      }
    });
  }

  /** Replays a backward refund that has continued after its own first attempt, or else throws the error. */
  private List<Result> repeatRefund(List<Transfer> legs, OutcomeException error, Deadline deadline) {
    if (legs instanceof BackwardRefund refund) {
      return writes.postChain(refund.repeat(error, () -> findChain(legs.get(0).id(), deadline)), deadline);
    }
    throw error;
  }

  /** Starts a call on a view with the caller's current token, because the supplier may depend on the calling thread. */
  private <V> CompletableFuture<V> startAsync(Supplier<V> fake, BiFunction<PostingClient, Deadline, CompletableFuture<V>> start) {
    try {
      if (isFake()) {
        return CompletableFuture.completedFuture(fake.get());
      }
      String token = calls.fetchToken();
      PostingClient view = token == null ? this : withCalls(calls.withTokens(() -> token));
      return start.apply(view, calls.newDeadline());
    } catch (Fault fault) {
      return CompletableFuture.failedFuture(fault.toException(List.of()));
    } catch (PostingException error) {
      return CompletableFuture.failedFuture(error);
    }
  }

  private List<Result> endHold(UUID id, UUID hold, BigDecimal amount) {
    Deadline deadline = calls.newDeadline();
    return writes.postChain(buildEnding(id, hold, amount, deadline), deadline);
  }

  private List<Transfer> buildEnding(UUID id, UUID hold, BigDecimal amount, Deadline deadline) {
    List<StoredTransfer> reservations = Sources.selectPayment(currentReads.getChain(hold, deadline), hold);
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
      return currentReads.getChain(id, true, deadline);
    } catch (NotFoundException unused) {
      return List.of();
    }
  }

  private Result lookUpAndReverse(UUID original, UnaryOperator<Transfer> toReversal) {
    Deadline deadline = calls.newDeadline();
    StoredTransfer stored = currentReads.getTransfers(null, List.of(original), deadline).get(0).orElseThrow(() ->
        new NotFoundException(new Fault(Status.Code.NOT_FOUND, "the transfer " + original + " does not exist", null)));
    if (!stored.duplicates().isEmpty()) {
      throw Fields.invalid("followed", "names several transfers: select one, and post its newReversal", original);
    }
    if (stored.transfer().flags().contains(TransferFlag.TRANSFER_FLAG_LINKED)) {
      Refunds.requireSingleLeg(original, currentReads.getChain(original, deadline));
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
    private final List<ClientInterceptor> interceptors = new ArrayList<>();
    private boolean alwaysShares;
    private boolean failsFast;

    private Builder(List<String> addresses) {
      this.addresses = addresses;
    }

    /** Limits each call, including its retries. The default is 10 seconds. */
    public Builder timeout(Duration limit) {
      timeout = checkTimeout(limit);
      return this;
    }

    private static Duration checkTimeout(Duration limit) {
      if (limit.compareTo(Duration.ofMillis(1)) < 0 || limit.compareTo(TIMEOUT_MAX) > 0) {
        throw Fields.invalid("timeout", "must be from one millisecond to one year", limit);
      }
      return limit;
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

    /**
     * Presents a bearer token, which requires TLS. The supplier is called for each attempt, so it should cache. It runs
     * on the caller's thread, except to renew a named subscription. An asynchronous call keeps its first token.
     */
    public Builder token(Supplier<String> supplier) {
      token = Fields.required("token", supplier);
      return this;
    }

    /** Adds a gRPC interceptor, which sees every attempt. The last one runs first. See also {@link #alwaysShare}. */
    public Builder intercept(ClientInterceptor interceptor) {
      interceptors.add(Fields.required("interceptor", interceptor));
      return this;
    }

    /**
     * Lets concurrent requests share calls even with interceptors or call credentials. Use it unless those depend on the
     * caller's thread or Context, because a shared call has neither.
     */
    public Builder alwaysShare() {
      alwaysShares = true;
      return this;
    }

    /** Ends a call at once if it needs a group that is known to be down. By default, the call waits for the group. */
    public Builder failFast() {
      failsFast = true;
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
      boolean isPlain = credentials instanceof InsecureChannelCredentials || credentials instanceof TlsChannelCredentials;
      SharedCalls sharedCalls = alwaysShares || isPlain && interceptors.isEmpty() ? new SharedCalls() : null;
      Routers routers = new Routers(addresses, credentials, interceptors);
      return new PostingClient(new Calls(routers, sharedCalls, token, timeout, failsFast), null, ReadConsistency.LINEARIZABLE, null);
    }
  }
}

import static java.nio.charset.StandardCharsets.UTF_8;

import com.google.gson.Gson;
import com.google.gson.GsonBuilder;
import com.google.gson.JsonDeserializer;
import com.google.gson.JsonElement;
import com.google.gson.JsonObject;
import com.google.gson.annotations.SerializedName;
import com.google.protobuf.Descriptors.EnumValueDescriptor;
import com.google.protobuf.Descriptors.FieldDescriptor;
import com.google.protobuf.Message;
import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.io.PrintStream;
import java.math.BigDecimal;
import java.nio.file.Path;
import java.time.Duration;
import java.time.Instant;
import java.time.LocalDate;
import java.time.temporal.ChronoUnit;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.Objects;
import java.util.UUID;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.concurrent.TimeUnit;
import java.util.function.Function;
import java.util.function.Supplier;
import java.util.stream.IntStream;
import java.util.stream.Stream;
import java.util.stream.StreamSupport;
import postingengine.*;
import postingengine.v1.AccountFlag;
import postingengine.v1.AccountStatus;
import postingengine.v1.Basis;
import postingengine.v1.EventKind;
import postingengine.v1.Payment;
import postingengine.v1.TransferFlag;

/**
 * Runs conformance commands with the Java client. tests/integration/client/go_and_java uses the further commands and
 * fields.
 */
public class Driver {
  private static final int SCALE = 2;

  private static final ThreadLocal<String> TOKEN = new ThreadLocal<>();

  private static PostingClient connected;
  /** Whether posts and balances use the methods that return futures. */
  private static boolean async;

  static class TransferFields {
    String id, debit, credit, amount, ledger, reference = "", description = "";
    int code;
    boolean linked, balances;
    List<String> flags = List.of();
    Map<String, String> metadata = Map.of();
    @SerializedName("effective_at") String effectiveAt;
    @SerializedName("expires_after_ms") long expiresAfterMs;

    Transfer parse() {
      Transfer transfer = Transfer.of(Ids.parse(id), Ids.parse(debit), Ids.parse(credit), amount, ledger)
          .withReference(reference).withDescription(description).withCode(code).withMetadata(metadata);
      transfer = effectiveAt == null ? transfer : transfer.withEffectiveAt(Instant.parse(effectiveAt));
      transfer = balances ? transfer.withBalances() : transfer;
      for (String flag : flags) {
        transfer = transfer.withFlag(TransferFlag.valueOf("TRANSFER_FLAG_" + flag));
      }
      return linked ? transfer.withFlag(TransferFlag.TRANSFER_FLAG_LINKED) : transfer;
    }
  }

  static class Part {
    String credit;
    BigDecimal share, cap;
  }

  static class ChartFields {
    int code;
    String name = "", type = "", normal = "";
    Integer parent;
  }

  static Map<String, Object> formatBookSettings(BookSettings settings) {
    return object("locked_through", Objects.toString(settings.lockedThrough(), null), "chart", settings.chart().stream()
        .map(entry -> object("code", entry.code(), "name", entry.name(), "type", entry.type(), "normal", entry.normal(),
            "parent", entry.parent())).toList());
  }

  static class ConditionFields {
    UUID account;
    @SerializedName("at_least") BigDecimal atLeast;
    @SerializedName("at_most") BigDecimal atMost;
    boolean available;

    Condition parse() {
      Condition condition = atMost == null ? Condition.atLeast(account, atLeast) : Condition.atMost(account, atMost);
      return available ? condition.available() : condition;
    }
  }

  static class Command {
    String op, id, account, ledger, reference, since, cursor, name, text, ca, cert, key, token;
    String debit, leg, by, description, at, kind = "POST";
    Map<String, String> metadata;
    UUID hold;
    List<UUID> sources;
    List<Part> parts, destinations;
    List<ConditionFields> conditions;
    JsonObject payment;
    List<JsonObject> payments;
    @SerializedName("dry_run") boolean dryRun;
    boolean backwards;
    @SerializedName("remainder_to") String remainderTo;
    @SerializedName("refunded_before") BigDecimal refundedBefore;
    @SerializedName("finds_attempt") boolean findsAttempt;
    String[] servers;
    BigDecimal amount;
    TransferFields transfer, original;
    List<TransferFields> transfers;
    int count, code;
    boolean refusals, balances;
    @SerializedName("other_chains") List<String> otherChains = List.of();
    @SerializedName("amount_min") BigDecimal amountMin;
    @SerializedName("expires_after_s") long expiresAfterS;
    @SerializedName("expected_total") BigDecimal expectedTotal;
    @SerializedName("timeout_ms") long timeoutMs;
    @SerializedName("cancel_after_ms") long cancelAfterMs;
    @SerializedName("no_overdraft") boolean noOverdraft;
    Boolean frozen;
    boolean closed, redact, overdrawn;
    List<String> statuses = List.of();
    @SerializedName("debit_block") String debitBlock;
    @SerializedName("credit_block") String creditBlock;
    @SerializedName("balance_min") BigDecimal balanceMin;
    @SerializedName("balance_max") String balanceMax;
    @SerializedName("only_refusals") boolean onlyRefusals;
    @SerializedName("newest_first") boolean newestFirst;
    @SerializedName("omit_zero") boolean omitZero;
    @SerializedName("by_code") boolean byCode;
    String consistency = "linearizable", subscription, basis, date, list;
    List<Command> commands;
    String period = "";
    List<ChartFields> chart;
    int callers;
    @SerializedName("day_max") String dayMax;
    @SerializedName("delay_ms") long delayMs;
    @SerializedName("fail_fast") boolean failFast;
    @SerializedName("strict_order") boolean strictOrder;
    @SerializedName("keyed_legs") boolean keyedLegs;
    String owner, caller;
    List<String> owners = List.of(), flags = List.of(), remove = List.of();
    Map<String, String> set = Map.of(), annotations = Map.of();
    @SerializedName("expected_version") Long expectedVersion;
    transient PostingClient client;

    Map<String, Object> respond() {
      try {
        if (delayMs > 0) {
          Thread.sleep(delayMs);
        }
        TOKEN.set(token);
        if (connected != null) {
          client = connected.withConsistency(ReadConsistency.valueOf(consistency.toUpperCase(Locale.ROOT)));
          client = timeoutMs == 0 ? client : client.withTimeout(Duration.ofMillis(timeoutMs));
        }
        return run();
      } catch (PostingException error) {
        return formatError(error);
      } catch (IOException | InterruptedException error) {
        throw new IllegalStateException(error);
      } finally {
        Thread.interrupted(); // An interruption applies to one command.
      }
    }

    Map<String, Object> run() throws IOException {
      if (cancelAfterMs > 0) {
        Thread caller = Thread.currentThread();
        CompletableFuture.delayedExecutor(cancelAfterMs, TimeUnit.MILLISECONDS).execute(caller::interrupt);
      }
      return switch (op) {
        case "connect" -> connect();
        case "close" -> {
          client.close();
          yield object();
        }
        case "parse_id" -> object("id", Ids.parse(text));
        case "id_for" -> object("id", Ids.idFor(Ids.parse(id), text));
        case "new_ids" -> object("ids", Stream.generate(Ids::newId).limit(count).toList());
        case "new_ids_for" -> object("ids", Stream.generate(() -> client.newIdFor(Ids.parse(account))).limit(count).toList());
        case "create_account" -> formatCall(this::createAccount);
        case "update_account" -> formatCall(this::updateAccount);
        case "post" -> formatCall(() -> async ? await(client.postAsync(transfer.parse())) : client.post(transfer.parse()));
        case "reserve" -> formatCall(() -> client.reserve(transfer.parse(), Duration.ofMillis(transfer.expiresAfterMs)));
        case "commit" -> formatCall(() -> amount == null
            ? client.commit(Ids.parse(id), original.parse())
            : client.commit(Ids.parse(id), original.parse(), amount));
        case "release" -> formatCall(() -> client.release(Ids.parse(id), original.parse()));
        case "adjust" -> formatCall(() ->
            client.adjust(Ids.parse(id), original.parse(), amount, Duration.ofSeconds(expiresAfterS)));
        case "follow" -> formatCall(() -> client.post(parseDependent()));
        case "reverse" -> formatCall(() -> amount == null
            ? client.reverse(Ids.parse(id), Ids.parse(original.id))
            : client.reverse(Ids.parse(id), Ids.parse(original.id), amount));
        case "batch" -> object("results", formatResults(strictOrder ? client.postBatchInOrder(parseTransfers()) : client.postBatch(parseTransfers())));
        case "chain" -> formatChain(() -> async ? await(client.postChainAsync(parseTransfers())) : client.postChain(parseTransfers()));
        case "post_from" -> formatChain(() -> keyedLegs
            ? postLegs(client.newPaymentFrom(sources, transfer.parse()))
            : client.postFrom(sources, transfer.parse()));
        case "reserve_from" -> formatChain(() -> keyedLegs
            ? postLegs(client.newPaymentFrom(sources, transfer.parse().asReservation(Duration.ZERO)))
            : client.reserveFrom(sources, transfer.parse(), Duration.ZERO));
        case "post_payment" -> postPayment();
        case "post_payments" -> object("results", client.postPayments(payments.stream().map(Driver::parsePayment).toList(),
            listPaymentOptions()).stream().map(Driver::formatPaymentResponse).toList());
        case "get_payment" -> formatMessage(client.getPayment(id));
        case "post_to" -> formatChain(this::postTo);
        case "post_if" -> formatChain(() -> postLegs(Condition.withConditions(
            conditions.stream().map(ConditionFields::parse).toList(), transfers.stream().map(TransferFields::parse).toList())));
        case "commit_from" -> formatChain(this::commitFrom);
        case "release_from" -> formatChain(() -> metadata != null || balances || keyedLegs
            ? postLegs(client.newReleaseFrom(Ids.parse(id), hold))
            : client.releaseFrom(Ids.parse(id), hold));
        case "split" -> formatChain(() -> postLegs(split()));
        case "refund" -> formatChain(this::refund);
        case "annotate" -> annotate();
        case "annotation_history" -> object("changes", client.annotationHistory(Ids.parse(id)).stream().map(Driver::formatChange).toList());
        case "balance" -> object("balance", (async ? await(client.getBalanceAsync(Ids.parse(account))) : client.getBalance(Ids.parse(account)))
            .map(Driver::formatBalance).orElse(null));
        case "balance_at" -> object("posted", client.getBalanceAt(Ids.parse(account), Instant.parse(at), Basis.valueOf("BASIS_" + basis)));
        case "unordered_marks" -> readUnorderedMarks(Ids.parse(account));
        case "page" -> page();
        case "entries" -> entries();
        case "together" -> object("responses", runInParallel(commands.size(), index -> commands.get(index).respond()));
        case "load" -> runInParallel(callers, this::load).get(0);
        case "days" -> object("closed", client.days().closed().stream().map(day -> day.date().toString()).toList());
        case "book_settings" -> formatBookSettings(client.bookSettings());
        case "set_chart" -> formatBookSettings(client.setChart(chart.stream()
            .map(entry -> new ChartCode(entry.code, entry.name, entry.type, entry.normal, entry.parent)).toList()));
        case "lock_period" -> formatBookSettings(client.lockPeriod(LocalDate.parse(date)));
        case "unlock_period" -> formatBookSettings(client.unlockPeriod(LocalDate.parse(date)));
        case "statements" -> statements();
        case "close_day" -> object("next", client.closeDay(LocalDate.parse(date)).next().date().toString());
        case "day_report" -> {
          DayReport report = client.dayReport(LocalDate.parse(date), LocalDate.parse(date));
          yield object("balanced", report.isBalanced(), "lines", report.lines().stream().map(line ->
              object("code", line.code(), "debits", line.debits(), "credits", line.credits(), "closing", line.closing())).toList());
        }
        case "lookup" -> object("transfer", (account == null
            ? client.getTransfer(Ids.parse(id))
            : client.getTransfersNear(Ids.parse(account), List.of(Ids.parse(id))).get(0))
            .map(Driver::formatStored).orElse(null));
        case "lookup_chain" -> lookUpChain();
        case "amounts_moved" -> object("amounts",
            Chains.amountsMoved(client.getChain(Ids.parse(id))).values().stream().map(BigDecimal::toPlainString).toList());
        case "search" -> object("transfers", search().map(Driver::formatStored).toList());
        case "find_accounts" -> object("accounts", findAccounts().map(Driver::formatAccount).toList());
        case "account_history" -> object("revisions",
            client.accountHistory(Ids.parse(account), newestFirst).map(Driver::formatRevision).toList());
        case "statement" -> {
          StatementQuery query = new StatementQuery(Ids.parse(account));
          query = omitZero ? query.omitZero() : query;
          yield object("entries",
              client.statement(newestFirst ? query.newestFirst() : query).map(Driver::formatEntry).toList());
        }
        case "totals" -> totals();
        case "events" -> events();
        default -> throw new IllegalArgumentException("unknown command " + op);
      };
    }

    Map<String, Object> connect() throws IOException {
      if (client != null) {
        client.close();
      }
      PostingClient.Builder builder = PostingClient.builder(servers).timeout(Duration.ofMillis(timeoutMs));
      if (cert != null) {
        builder.tls(Path.of(ca), Path.of(cert), Path.of(key));
      } else if (ca != null) {
        builder.tls(Path.of(ca));
      }
      builder = failFast ? builder.failFast() : builder;
      connected = (token == null ? builder : builder.token(() -> Objects.requireNonNullElse(TOKEN.get(), token))).build();
      return object();
    }

    Result createAccount() {
      Account settings = id == null ? Account.named(name, ledger) : Account.of(Ids.parse(id), ledger);
      AccountFlag rule = AccountFlag.ACCOUNT_FLAG_DEBITS_MUST_NOT_EXCEED_CREDITS;
      settings = metadata == null ? settings : settings.withMetadata(metadata);
      settings = debitBlock == null ? settings : settings.withDebitBlock(debitBlock);
      settings = creditBlock == null ? settings : settings.withCreditBlock(creditBlock);
      settings = balanceMax == null ? settings : settings.withBalanceMax(new BigDecimal(balanceMax));
      settings = dayMax == null ? settings : settings.withDebitLimits(parseLimits());
      settings = owner == null ? settings : settings.withOwner(owner);
      return client.createAccount(noOverdraft ? settings.withFlag(rule) : settings);
    }

    Result updateAccount() {
      AccountChange change = new AccountChange(Ids.parse(id));
      change = description == null ? change : change.description(description);
      change = metadata == null ? change : change.metadata(metadata);
      change = frozen == null ? change : change.frozen(frozen);
      change = dayMax == null ? change : change.debitLimits(parseLimits());
      change = owner == null ? change : change.owner(owner);
      change = closed ? change.close() : change;
      change = redact ? change.redact() : change;
      change = noOverdraft ? change.addBalanceLimit(AccountFlag.ACCOUNT_FLAG_DEBITS_MUST_NOT_EXCEED_CREDITS) : change;
      if (debitBlock != null) {
        change = debitBlock.isEmpty() ? change.unblockDebits() : change.blockDebits(debitBlock);
      }
      if (creditBlock != null) {
        change = creditBlock.isEmpty() ? change.unblockCredits() : change.blockCredits(creditBlock);
      }
      if (balanceMax != null) {
        change = balanceMax.equals("none") ? change.removeBalanceMax() : change.balanceMax(new BigDecimal(balanceMax));
      }
      return client.updateAccount(client.getAccount(Ids.parse(account)).orElseThrow(), change);
    }

    Map<String, Object> annotate() {
      AnnotationChange change = new AnnotationChange(Ids.parse(id), Ids.parse(original.id));
      set.forEach(change::set);
      remove.forEach(change::remove);
      if (expectedVersion != null) {
        change.expectedVersion(expectedVersion);
      }
      AnnotationResult result;
      try {
        result = client.annotate(redact ? change.redact() : change);
        if (!result.tookEffect()) {
          throw new AssertionError("the call returned instead of throwing: " + result);
        }
      } catch (AnnotationRefusedException refusal) {
        result = refusal.result();
      }
      return object("id", result.id(), "outcome", result.outcome(), "replayed", result.replayed(), "version", result.version());
    }

    VelocityLimits parseLimits() {
      return new VelocityLimits(null, dayMax.equals("none") ? null : new BigDecimal(dayMax), null);
    }

    Map<String, Object> load(int caller) {
      for (int round = 0; round < count; round++) {
        int first = 2 * (round * callers + caller) % sources.size();
        if (kind.equals("balance")) {
          client.getBalance(sources.get(first)).orElseThrow();
        } else {
          client.post(Transfer.of(Ids.newId(), sources.get(first), sources.get(first + 1), "0.01", "EUR"));
        }
      }
      return object();
    }

    Map<String, Object> readUnorderedMarks(UUID accountId) {
      return object(
          "balance", isUnordered(view -> view.getBalance(accountId)),
          "balance_at", isUnordered(view -> view.getBalanceAt(accountId, Instant.ofEpochSecond(1), Basis.BASIS_BOOKED)),
          "account", isUnordered(view -> view.getAccount(accountId)),
          "statement", isUnordered(view -> view.statementPage(new StatementQuery(accountId), "")),
          "search", isUnordered(view -> view.findTransfersPage(new TransferQuery().account(accountId), "")),
          "accounts", isUnordered(view -> view.findAccountsPage(new AccountQuery(), "")),
          "history", isUnordered(view -> view.accountHistoryPage(accountId, false, 10, "")),
          "totals", isUnordered(view -> view.totals(new TotalsQuery())));
    }

    boolean isUnordered(java.util.function.Consumer<PostingClient> read) {
      boolean[] mark = {false};
      read.accept(client.withUnorderedListener(() -> mark[0] = true).withConsistency(ReadConsistency.LINEARIZABLE));
      return mark[0];
    }

    Map<String, Object> page() {
      if (list.equals("search")) {
        ResultPage<StoredTransfer> page = client.findTransfersPage(new TransferQuery().account(Ids.parse(account)).pageSize(count), cursor);
        return object("rows", page.rows().stream().map(Driver::formatStored).toList(), "cursor", page.nextCursor());
      }
      ResultPage<Entry> page = client.statementPage(new StatementQuery(Ids.parse(account)).pageSize(count), cursor);
      return object("rows", page.rows().stream().map(Driver::formatEntry).toList(), "cursor", page.nextCursor());
    }

    Map<String, Object> entries() {
      EventQuery query = new EventQuery();
      sources.forEach(query::account);
      try (EntryStream stream = client.entries(cursor == null ? query.from(Instant.EPOCH) : query.after(cursor))) {
        return object("entries", StreamSupport.stream(stream.deliveries().spliterator(), false).limit(count).map(delivery -> {
          AccountEntry entry = delivery.value();
          return object("id", entry.event().id(), "account", entry.account(), "side", entry.side(), "change", entry.change(),
              "cursor", entry.cursor(), "event_id", delivery.eventId());
        }).toList());
      }
    }

    Transfer parseDependent() {
      Transfer dependent = switch (kind) {
        case "COMMIT" -> original.parse().newCommit(Ids.parse(id), amount);
        case "ADJUST" -> original.parse().newAdjustment(Ids.parse(id), amount, Duration.ZERO);
        case "REVERSE" -> original.parse().newReversal(Ids.parse(id), amount);
        default -> original.parse().newRelease(Ids.parse(id));
      };
      for (String flag : flags) {
        dependent = dependent.withFlag(TransferFlag.valueOf("TRANSFER_FLAG_" + flag));
      }
      return expectedTotal == null ? dependent : dependent.withExpectedTotal(expectedTotal);
    }

    List<Transfer> parseTransfers() {
      return transfers.stream().map(TransferFields::parse).toList();
    }

    List<Transfer> split() {
      List<Map.Entry<String, BigDecimal>> shares = parts.stream().map(part -> Map.entry(part.credit, part.share)).toList();
      Map<String, BigDecimal> amounts = by.equals("shares")
          ? Shares.split(amount, SCALE, shares)
          : Shares.splitByPercentages(amount, SCALE, shares, remainderTo);
      List<Transfer> legs = new ArrayList<>();
      amounts.forEach((credit, part) -> {
        UUID legId = legs.isEmpty() ? Ids.parse(id) : Ids.ofLeg(Ids.parse(id), String.valueOf(legs.size()));
        legs.add(Transfer.of(legId, Ids.parse(debit), Ids.parse(credit), part, ledger));
      });
      return legs;
    }

    List<Result> commitFrom() {
      UUID ownId = Ids.parse(id);
      if (metadata != null || balances || keyedLegs) {
        return postLegs(amount == null ? client.newCommitFrom(ownId, hold) : client.newCommitFrom(ownId, hold, amount));
      }
      return amount == null ? client.commitFrom(ownId, hold) : client.commitFrom(ownId, hold, amount);
    }

    PaymentOption[] listPaymentOptions() {
      return Stream.of(PaymentOption.values())
          .filter(option -> option == PaymentOption.DRY_RUN ? dryRun : balances).toArray(PaymentOption[]::new);
    }

    Map<String, Object> postPayment() {
      try {
        return formatPaymentResponse(new PaymentResponse(client.postPayment(parsePayment(payment), listPaymentOptions()), null));
      } catch (OutcomeException refusal) {
        return object("id", refusal.id(), "outcome", formatValue(refusal.outcome().getValueDescriptor()));
      }
    }

    List<Result> postTo() {
      List<Destination> parsed = destinations.stream().map(part -> new Destination(Ids.parse(part.credit), part.cap)).toList();
      return keyedLegs ? postLegs(client.newPaymentTo(parsed, transfer.parse())) : client.postTo(parsed, transfer.parse());
    }

    List<Result> refund() {
      List<StoredTransfer> legs = Stream.concat(Stream.of(leg), otherChains.stream())
          .flatMap(anyLeg -> client.getChain(Ids.parse(anyLeg)).stream()).toList();
      if (refundedBefore == null) {
        List<Transfer> reversals = Refunds.backwards(Ids.parse(id), legs, amount, BigDecimal.ZERO, null);
        return async ? await(client.postChainAsync(reversals)) : client.postChain(reversals);
      }
      if (findsAttempt || backwards) {
        List<StoredTransfer> earlierAttempt =
            client.getTransfer(Ids.parse(id)).isPresent() ? client.getChain(Ids.parse(id)) : List.of();
        return postLegs(backwards
            ? Refunds.backwards(Ids.parse(id), legs, amount, refundedBefore, earlierAttempt)
            : Refunds.inProportion(Ids.parse(id), legs, amount, refundedBefore, earlierAttempt));
      }
      return postLegs(Refunds.inProportion(Ids.parse(id), legs, amount, refundedBefore));
    }

    /** Posts the legs of a builder with the command's optional fields. */
    List<Result> postLegs(List<Transfer> legs) {
      return client.postChain((keyedLegs ? Ids.keyLegs(legs) : legs).stream()
          .map(built -> metadata == null ? built : built.withMetadata(metadata))
          .map(built -> balances ? built.withBalances() : built).toList());
    }

    Map<String, Object> formatChain(Supplier<List<Result>> call) {
      try {
        return object("results", formatResults(call.get()));
      } catch (OutcomeException rejection) {
        return object("results", formatResults(rejection.results()), "cause", formatError(rejection));
      }
    }

    Map<String, Object> lookUpChain() {
      try {
        return object("transfers", client.getChain(Ids.parse(id)).stream().map(Driver::formatStored).toList());
      } catch (NotFoundException unknown) {
        return object("transfers", null);
      }
    }

    Stream<StoredTransfer> search() {
      TransferQuery query = new TransferQuery().amountBetween(amountMin, null);
      query = account == null ? query : query.account(Ids.parse(account));
      query = reference == null ? query : query.reference(reference);
      query = metadata == null ? query : query.metadata(metadata);
      query = code == 0 ? query : query.code(code).from(Instant.parse(since));
      query = ledger == null ? query : query.ledger(ledger);
      query = caller == null ? query : query.caller(caller);
      query = query.annotations(annotations);
      owners.forEach(query::owner);
      for (String flag : flags) {
        query.flag(TransferFlag.valueOf("TRANSFER_FLAG_" + flag));
      }
      query = onlyRefusals ? query.onlyRefusals() : query;
      return client.findTransfers(refusals ? query.withRefusals() : query);
    }

    Stream<AccountState> findAccounts() {
      AccountQuery query = new AccountQuery().pageSize(1);
      query = name == null ? query : query.name(name);
      query = metadata == null ? query : query.metadata(metadata);
      query = overdrawn ? query.overdrawn() : query;
      query.balanceBetween(balanceMin, balanceMax == null ? null : new BigDecimal(balanceMax));
      owners.forEach(query::owner);
      for (String status : statuses) {
        query.status(AccountStatus.valueOf("ACCOUNT_STATUS_" + status));
      }
      return client.findAccounts(ledger == null ? query : query.ledger(ledger));
    }

    Map<String, Object> totals() {
      TotalsQuery query = name == null ? new TotalsQuery() : new TotalsQuery().name(name);
      query = code == 0 ? query : query.code(code);
      owners.forEach(query::owner);
      query = byCode ? query.byCode() : query;
      Totals totals = client.totals(at == null ? query : query.at(Instant.parse(at)));
      return object(
          "ledgers", totals.ledgers().entrySet().stream().map(line -> formatTotal(line.getKey(), null, line.getValue())).toList(),
          "codes", totals.codes().stream().map(line -> formatTotal(line.ledger(), line.code(), line.total())).toList());
    }

    Map<String, Object> statements() {
      TotalsQuery query = new TotalsQuery().period(period);
      FinancialStatements statements = client.financialReport(query).statements().get(0);
      return object("assets", statements.assets(), "earlier_result", statements.earlierResult(), "result", statements.result(),
          "lines", Stream.concat(statements.balanceSheet().stream(), statements.incomeStatement().stream()).map(line -> object(
              "code", line.code(), "name", line.name(), "depth", line.depth(), "amount", line.amount(), "subtotal", line.subtotal())).toList(),
          "values", client.totalsByMetadata(key, query).stream()
              .map(line -> object("value", line.value(), "code", line.code(), "balance", line.total().balance())).toList());
    }

    Map<String, Object> events() {
      EventQuery query = new EventQuery().kind(EventKind.valueOf("EVENT_KIND_" + kind));
      query = account == null ? query : query.account(Ids.parse(account));
      owners.forEach(query::owner);
      query = subscription == null ? query : query.subscription(subscription);
      try (EventStream stream = client.events(cursor == null ? query.from(Instant.EPOCH) : query.after(cursor))) {
        return object("events",
            StreamSupport.stream(stream.deliveries().spliterator(), false).limit(count).map(Driver::formatEvent).toList());
      }
    }
  }

  public static void main(String[] arguments) throws IOException {
    async = List.of(arguments).contains("futures");
    Gson json = new GsonBuilder()
        .registerTypeAdapter(UUID.class, (JsonDeserializer<UUID>) (text, type, context) -> Ids.parse(text.getAsString()))
        .serializeNulls().create();
    BufferedReader commands = new BufferedReader(new InputStreamReader(System.in, UTF_8));
    PrintStream responses = new PrintStream(System.out, true, UTF_8);
    for (String line; (line = commands.readLine()) != null; ) {
      responses.println(json.toJson(json.fromJson(line, Command.class).respond()));
    }
    if (connected != null) {
      connected.close();
    }
  }

  static <T> List<T> runInParallel(int count, Function<Integer, T> work) {
    List<CompletableFuture<T>> results = IntStream.range(0, count)
        .mapToObj(index -> CompletableFuture.supplyAsync(() -> work.apply(index), task -> new Thread(task).start())).toList();
    return results.stream().map(Driver::await).toList();
  }

  static <T> T await(CompletableFuture<T> future) {
    try {
      return future.join();
    } catch (CompletionException error) {
      throw error.getCause() instanceof PostingException cause ? cause : error;
    }
  }

  static Map<String, Object> formatBalance(AccountBalance balance) {
    return object("posted", balance.posted(), "available", balance.available(), "missing", balance.missingGroups(),
        "left_today", balance.debitAllowance() == null ? null : balance.debitAllowance().leftToday());
  }

  static Map<String, Object> formatCall(Supplier<Result> call) {
    try {
      Result result = call.get();
      if (!result.tookEffect()) {
        throw new AssertionError("the call returned instead of throwing: " + result);
      }
      return formatResult(result);
    } catch (OutcomeException rejection) {
      return formatResult(rejection.results().get(0));
    }
  }

  static List<Map<String, Object>> formatResults(List<Result> results) {
    return results.stream().map(Driver::formatResult).toList();
  }

  static Map<String, Object> formatResult(Result result) {
    Map<String, Object> response = result.tookEffect() ? object("class", "success") : formatError(result.error());
    response.putAll(object("id", result.id(), "outcome", result.outcome(), "replayed", result.replayed(),
        "moved", result.moved(), "debit_balance", result.debitBalance(), "credit_balance", result.creditBalance()));
    return response;
  }

  static Map<String, Object> formatError(PostingException error) {
    String name = error.getClass().getSimpleName().replace("Exception", "").replaceAll("(?<=.)([A-Z])", "_$1");
    Map<String, Object> response = object("class", name.toLowerCase(Locale.ROOT), "message", error.getMessage(),
        "reason", error.reason(), "field", error.field(), "item", error.item().orElse(-1));
    if (error instanceof OutcomeUnknownException unknown) {
      response.putAll(object("error", "unknown_outcome", "ids", unknown.ids()));
    } else if (!(error instanceof OutcomeException)) {
      response.put("error", error instanceof InvalidRequestException ? "invalid" : "failed");
    }
    return response;
  }

  static Payment parsePayment(JsonObject fields) {
    return (Payment) parseMessage(Payment.newBuilder(), fields);
  }

  static Message parseMessage(Message.Builder builder, JsonObject fields) {
    for (Map.Entry<String, JsonElement> entry : fields.entrySet()) {
      FieldDescriptor field = builder.getDescriptorForType().findFieldByName(entry.getKey());
      if (field.isRepeated()) {
        entry.getValue().getAsJsonArray().forEach(item -> builder.addRepeatedField(field, parseValue(builder, field, item)));
      } else {
        builder.setField(field, parseValue(builder, field, entry.getValue()));
      }
    }
    return builder.build();
  }

  static Object parseValue(Message.Builder parent, FieldDescriptor field, JsonElement value) {
    return switch (field.getJavaType()) {
      case MESSAGE -> parseMessage(parent.newBuilderForField(field), value.getAsJsonObject());
      case ENUM -> field.getEnumType().findValueByName(value.getAsString());
      case BOOLEAN -> value.getAsBoolean();
      case INT -> value.getAsInt();
      default -> value.getAsString();
    };
  }

  static Map<String, Object> formatPaymentResponse(PaymentResponse response) {
    if (response.result() == null) {
      return formatError(response.error());
    } else if ((response.error() == null) != (response.result().getOutcome() == postingengine.v1.Outcome.OUTCOME_POSTED)) {
      throw new AssertionError("the error does not match the outcome: " + response);
    }
    return formatMessage(response.result());
  }

  static Map<String, Object> formatMessage(Message message) {
    Map<String, Object> fields = object();
    for (FieldDescriptor field : message.getDescriptorForType().getFields()) {
      if (field.getContainingOneof() == null || message.hasField(field)) {
        fields.put(field.getName(), formatValue(message.getField(field)));
      }
    }
    return fields;
  }

  static Object formatValue(Object value) {
    if (value instanceof Message message) {
      return formatMessage(message);
    } else if (value instanceof EnumValueDescriptor member) {
      return member.getName().replaceFirst("^(OUTCOME|TRANSFER_KIND|PAYMENT_STATUS|RESULT_STATUS)_", "");
    }
    return value instanceof List<?> items ? items.stream().map(Driver::formatValue).toList() : value;
  }

  static Map<String, Object> formatAccount(AccountState state) {
    Account account = state.account();
    return object("id", account.id(), "name", account.name(), "ledger", account.ledger(), "posted", state.balance(),
        "description", account.description(), "metadata", account.metadata(), "redacted", state.redacted(),
        "debit_block", account.debitBlock(), "credit_block", account.creditBlock(),
        "balance_max", account.balanceMax().orElse(null), "owner", account.owner());
  }

  static Map<String, Object> formatControls(ControlChanges controls) {
    return object("debit_block", controls.debitBlock(), "credit_block", controls.creditBlock(),
        "balance_max", controls.removesBalanceMax() ? "none" : controls.balanceMax(), "redacted", controls.redacted(),
        "no_overdraft", controls.addedBalanceLimit() == AccountFlag.ACCOUNT_FLAG_DEBITS_MUST_NOT_EXCEED_CREDITS);
  }

  static Map<String, Object> formatRevision(AccountRevision revision) {
    return object("version", revision.version(), "caller", revision.caller(), "changed", revision.changedFields(),
        "debit_block", revision.created() == null ? revision.controls().debitBlock() : revision.created().debitBlock());
  }

  static Map<String, Object> formatTotal(String ledger, Integer code, Totals.Total total) {
    return object("ledger", ledger, "code", code, "accounts", total.accounts(), "debit_balance", total.debitBalance(),
        "credit_balance", total.creditBalance(), "balance", total.balance());
  }

  static Map<String, Object> formatStored(StoredTransfer stored) {
    Transfer transfer = stored.transfer();
    return object("id", transfer.id(), "kind", transfer.kind(), "debit", transfer.debit(), "credit", transfer.credit(),
        "moved", stored.moved(), "outcome", stored.outcome(), "state", stored.state(), "committed", stored.committed(),
        "remaining", stored.remaining(), "ledger", transfer.ledger(), "code", transfer.code(),
        "reference", transfer.reference(), "description", transfer.description(),
        "expires_after_ms", transfer.expiresAfter().toMillis(), "metadata", transfer.metadata(),
        "total", stored.adjustedAmount(), "expires_at", stored.adjustedDeadline(), "annotations", stored.annotations(),
        "annotations_version", stored.annotationsVersion(), "redacted", stored.redacted(), "caller", stored.caller());
  }

  static Map<String, Object> formatEntry(Entry entry) {
    return object("id", entry.transferId(), "side", entry.side(), "amount", entry.amount(),
        "balance", entry.runningBalance(), "effective_at", entry.effectiveAt(), "reference", entry.reference(),
        "metadata", entry.metadata());
  }

  static Map<String, Object> formatChange(AnnotationRevision change) {
    return object("id", change.id(), "version", change.version(), "set", change.set(), "remove", change.remove(),
        "redact", change.redact(), "caller", change.caller());
  }

  static Map<String, Object> formatEvent(Delivery<Event> delivery) {
    Event event = delivery.value();
    boolean keepsMetadata = event.kind() == EventKind.EVENT_KIND_UPDATE_ACCOUNT && !event.replacesMetadata();
    return object("id", event.id(), "kind", event.kind(), "amount", event.amount(), "cursor", event.cursor(),
        "debit", event.debit(), "credit", event.credit(), "ledger", event.ledger(), "code", event.code(),
        "reference", event.reference(), "description", event.description(), "effective_at", event.effectiveAt(),
        "metadata", keepsMetadata ? null : event.metadata(), "new_description", event.newDescription(),
        "adjusted_by", event.adjustedBy(), "controls", formatControls(event.controls()), "event_id", delivery.eventId(),
        "flags", delivery.flags().stream().map(flag -> flag.name().replace("TRANSFER_FLAG_", "")).sorted().toList(),
        "owner", delivery.owner().orElse(""), "caller", delivery.caller(), "redacted", delivery.redacted(), "original", event.original(),
        "annotation", delivery.annotation().map(Driver::formatChange).orElse(null));
  }

  /** Builds a JSON object from alternating names and values, with the values in the protocol's forms. */
  static Map<String, Object> object(Object... namesAndValues) {
    Map<String, Object> object = new HashMap<>();
    for (int index = 0; index < namesAndValues.length; index += 2) {
      Object value = namesAndValues[index + 1];
      if (value instanceof BigDecimal amount) {
        value = amount.toPlainString();
      } else if (value instanceof Instant time) {
        value = time.truncatedTo(ChronoUnit.SECONDS).toString();
      } else if (value instanceof Enum<?> constant) {
        value = constant.name().replaceFirst("^(OUTCOME|ANNOTATION_OUTCOME|TRANSFER_KIND|EVENT_KIND|ENTRY_SIDE|RESERVATION_STATE)_", "");
      }
      object.put((String) namesAndValues[index], value);
    }
    return object;
  }
}

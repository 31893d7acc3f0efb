// The client class. Refusals are returned as results, and a `Fault` is thrown only if a request has no outcome.

import { status } from "@grpc/grpc-js";

import { type AccountHistoryOptions, accountHistoryMessage, type AccountRevision, revisionOf, type RevisionsPage } from "./account-history.js";
import {
  type Account,
  type AccountAnswer,
  type AccountChange,
  accountMessage,
  type AccountState,
  accountStateOf,
  type Balance,
  balanceOf,
  type FoundEntry,
  foundEntryOf,
  type Ledger,
  type Left,
  leftOf,
  updateMessage,
} from "./accounts.js";
import { AMOUNT_ALL, type Halves, signed } from "./amounts.js";
import {
  type AnnotationChange,
  type AnnotationResult,
  type AnnotationResultMessage,
  decodeAnnotationResult,
  encodeAnnotationChange,
} from "./annotations.js";
import { type BookSettings, type BookSettingsMessage, bookSettingsOf, type ChartCode, chartCodeMessage } from "./books.js";
import type { CallSettings } from "./call-settings.js";
import { oneOf, refuse, whole } from "./checks.js";
import { Connection, type Page } from "./connection.js";
import { type BusinessDays, type DayReport, type DaysMessage, daysOf, type ReportMessage, reportOf } from "./days.js";
import { type Allocation, buildPostedLegs, checkDebts, type Destination } from "./destinations.js";
import { type AccountEntry, entriesOf } from "./entries.js";
import type { AnnotationEventKind, Event, EventKind, Following } from "./events.js";
import { clientStatus, Fault, isOutage, type StatusMessage, type Told, toldBy } from "./faults.js";
import {
  type AccountSearch,
  accountSearchMessage,
  consistencyMessage,
  filtersByState,
  type Found,
  type FoundMessage,
  foundOf,
  type Search,
  searchMessage,
} from "./finding.js";
import { follow } from "./following.js";
import { type History, type HistoryMessage, historyMessage, historyOf } from "./history.js";
import { bytesOf, idOf, keyLegs, newId, newIdWithoutPlacement, resolveId } from "./ids.js";
import type { LedgerName } from "./ledgers.js";
import { allRows, firstPage, markUnordered, pageMessage, type PageOptions, type Pages, type ReadPointMessage, type ResultPage } from "./pages.js";
import {
  decodePaymentResult,
  decodeStoredPayment,
  encodePayments,
  type PaymentOptions,
  type PaymentRequest,
  type PaymentResult,
  type PaymentResultMessage,
  type StoredPayment,
  type StoredPaymentMessage,
} from "./payments.js";
import { repeatBackwardRefund, requireSingleLeg } from "./refunds.js";
import { RequestQueues } from "./request-queues.js";
import { Routers } from "./routers.js";
import { endingLegs, hasChanged, type LegOptions, legsFromSources, type Payment, selectPayment } from "./sources.js";
import { type EntriesPage, type Entry, entryOf, type Period, statementMessage } from "./statements.js";
import { nanoseconds } from "./times.js";
import { buildCredentials, type TlsOptions } from "./tls.js";
import { type Totals, type TotalsMessage, totalsMessage, totalsOf, type TotalsSearch } from "./totals.js";
import { type AmountsMessage, type Followed, type Follower, following, type Result, resultOf, type Transfer, transferMessage, withFlag } from "./transfers.js";

const ITEMS_MAX = 8190;
const PAYMENTS_MAX = 1000;
const MISSING_RESULT_STATUS = { code: status.UNKNOWN, message: "the server's response has no result for this item", details: [] };

export interface Options extends TlsOptions, CallSettings {
  /** Lets concurrent requests share calls even with your own `credentials`. Set it unless those depend on the caller. */
  alwaysShare?: boolean;
}

/** The fields that the results of transfers, payments and accounts share. */
interface ItemMessage {
  answer?: string;
  fault?: StatusMessage | null;
}

interface ResultMessage extends ItemMessage, AmountsMessage {
  outcome: string | number;
  replayed: boolean;
}

interface TransfersPage extends Page {
  transfers: FoundMessage[];
  readAt: ReadPointMessage[];
}

interface TransferAnswer {
  stored: FoundMessage | null;
  fault: StatusMessage | null;
}

interface AccountsPage extends Page {
  accounts: AccountAnswer[];
  isFilteredByState: boolean;
}

/**
 * Posts transfers and reads accounts, balances and events through one or more routers.
 *
 * A refusal, such as insufficient funds, is returned as a `Result`. A `Fault` is thrown only if there is no outcome.
 * The client retries transient failures with the same ids until `timeoutMs` has passed. Repeating a write with the same
 * id and fields is always safe, because it takes effect at most once.
 */
export class PostingClient {
  readonly #connection: Connection;

  /**
   * Creates a client for the routers at `addresses`: one host:port, or several in a list or separated by commas.
   *
   * Calls go to the first router that works. Concurrent posts and reads share calls, so create one client per process.
   */
  constructor(addresses: string | readonly string[], options?: Options);
  constructor(addresses: string | readonly string[] | Connection, options: Options = {}) {
    if (addresses instanceof Connection) {
      this.#connection = addresses;
      return;
    }
    const queues = options.credentials === undefined || options.alwaysShare ? new RequestQueues() : undefined;
    this.#connection = new Connection(new Routers(addresses, buildCredentials(options)), queues, options);
  }

  /** Returns a view with its own time limit, signal or token. A view is cheap, and shares the client's connections. */
  with(settings: CallSettings): PostingClient {
    const { timeoutMs, signal, token, failFast, ...unknown } = settings;
    refuse(unknown, "a view of a client");
    return new PostingClient(this.#connection.with(settings) as never);
  }

  close(): void {
    this.#connection.close();
  }

  /**
   * Like `newId`, but the id is cheap to check for a transfer from the account `debit`. With `unique_ids` and several
   * groups, it usually saves a round trip. For every leg of a chain, pass the first leg's debit account.
   *
   * Every 30 seconds, one call reads the placement of accounts from a router, and waits for at most three seconds. If
   * that read fails, the id is random and has the placement key of `debit`. If `debit` has no key either, the client
   * emits a warning and returns an ordinary id, which is valid for any transfer.
   */
  async newIdFor(debit: string): Promise<string> {
    await this.#connection.refreshPlacement();
    this.#connection.placement.warnIfUnknown(debit);
    return this.#connection.placement.generateId(debit);
  }

  /** Gives each transfer without an id the id of `newIdFor`, but never waits for the placement. */
  #addIds(transfers: readonly Transfer<LedgerName>[]): (Transfer<LedgerName> & { id: string })[] {
    if (transfers.some(({ id }) => id == null)) {
      void this.#connection.refreshPlacement();
    }
    let firstDebit = "";
    return transfers.map((transfer, index) => {
      firstDebit = transfers[index - 1]?.flags?.includes("LINKED") ? firstDebit : transfer.debit;
      return { ...transfer, id: resolveId(transfer.id!) ?? this.#connection.placement.generateId(firstDebit) };
    });
  }

  /**
   * Posts one transfer and returns its result. A refusal is returned, not thrown, so check `posted`.
   *
   * Throws a TypeError or RangeError for an invalid field, and a `Fault` if there is no outcome. If `outcomeUnknown` is
   * true, the money may have moved: post the transfer again with the id in `ids`, and it moves at most once.
   */
  async post(transfer: Transfer<LedgerName>): Promise<Result> {
    return singleResult(await this.postAll([transfer]));
  }

  /**
   * Reserves an amount until it is committed or released, or until `timeoutS` seconds have passed. Throws as `post`.
   */
  reserve(transfer: Omit<Transfer<LedgerName>, "kind" | "followed">): Promise<Result> {
    return this.post({ ...transfer, kind: "RESERVE" });
  }

  /**
   * Posts an `amount` of a reservation, by default all that remains. The rest is released unless `keepRest` is set.
   * With the flag FORCE, `amount` is required, may exceed the reservation, and passes after an expiry or a freeze.
   *
   * Throws as `post`. A retry is safe only with the same `id`, which is the commit's own idempotency key.
   */
  commit(reservation: Followed<LedgerName>, { keepRest, ...options }: Follower & { keepRest?: boolean } = {}): Promise<Result> {
    const commit = following("COMMIT", reservation, options, AMOUNT_ALL);
    return this.post(keepRest ? withFlag(commit, "KEEP_REST") : commit);
  }

  /**
   * Sets the total of an open reservation, including any committed part. `timeoutS` sets a new expiry, counted from now.
   *
   * An increase is checked like a new reservation, and a refusal leaves the reservation as it was. Throws as `post`.
   * Retry with the same `id`, so that a late retry cannot undo a later adjustment.
   */
  adjust(reservation: Followed<LedgerName>, newAmount: bigint, options: Omit<Follower, "amount"> & Pick<Transfer, "timeoutS"> = {}): Promise<Result> {
    return this.post(following("ADJUST", reservation, options, newAmount));
  }

  /**
   * Cancels a reservation, making its remaining amount available again. Throws as `post`.
   *
   * With the flag OR_PREVENT, a reservation that has not arrived yet is refused when it does, and the outcome of the
   * release is RESERVATION_PREVENTED.
   */
  release(reservation: Followed<LedgerName>, options: Omit<Follower, "amount"> = {}): Promise<Result> {
    return this.post(following("RELEASE", reservation, options, 0n));
  }

  /**
   * Moves an `amount` of an earlier transfer back, by default all that has not been reversed yet. With the flag
   * UP_TO_AVAILABLE, it moves only as much as both accounts allow.
   *
   * A payment with several sources or parts has the id of its first leg, so this method looks the transfer up, and throws
   * a TypeError for such an id. Use `refundInProportion` for all legs, or set `onlyThisLeg`, which skips the lookup.
   *
   * Otherwise throws as `post`. A retry is safe only with the same `id`, which is the reversal's own idempotency key.
   */
  async reverse(transfer: Followed<LedgerName>, { onlyThisLeg, ...options }: Follower & { onlyThisLeg?: boolean } = {}): Promise<Result> {
    const reversal = following("REVERSE", transfer, options, AMOUNT_ALL);
    if (!onlyThisLeg && (await this.#isLinked(transfer))) {
      requireSingleLeg(transfer.id, await this.chain(transfer.id));
    }
    return this.post(reversal);
  }

  /** Returns whether a stored transfer has a next leg. A caller without the role `read` can tell only by its argument. */
  async #isLinked({ id, debit, flags }: Followed<LedgerName> & Pick<Transfer, "flags">): Promise<boolean> {
    bytesOf(id, "followed");
    bytesOf(debit, "debit");
    try {
      return (await this.transfers([id], { account: debit }))[0]?.flags?.includes("LINKED") ?? false;
    } catch (error) {
      if (error instanceof Fault && error.code === status.PERMISSION_DENIED) {
        return flags?.includes("LINKED") ?? false;
      }
      throw error;
    }
  }

  /**
   * Posts up to 8190 transfers in one call, and returns one `Result` or `Fault` per transfer, in order.
   *
   * A transfer can spend money that an earlier one brings, apart from rare cases across groups, and can commit, release
   * or reverse an earlier one. With `strictOrder`, every account sees its transfers in the order of the batch, which is
   * slower on several groups.
   *
   * Throws a `Fault` if the call as a whole got no response. A retry is safe if every transfer has the same `id`.
   */
  async postAll(transfers: readonly Transfer<LedgerName>[], { strictOrder }: { strictOrder?: boolean } = {}): Promise<(Result | Fault)[]> {
    const withIds = await this.#connection.resolveLedgers(this.#addIds(requireBatchSize(transfers)));
    const request = { transfers: withIds.map(transferMessage), withBalances: withIds.some(({ balances }) => balances), strictOrder };
    const holds = withIds.map(({ kind }) => kind === "RESERVE");
    return this.#sendBatch("PostTransfers", request, withIds.map(({ id }) => id), holds);
  }

  /**
   * Posts up to 8190 transfers atomically, and returns one `Result` per leg, in order.
   *
   * If a leg is refused, its result gives the reason and the other legs report CHAIN_FAILED. Throws a `Fault` if there
   * is no outcome. A retry is safe with the same legs, ids and order.
   */
  async postChain(legs: readonly Transfer<LedgerName>[]): Promise<Result[]> {
    const results = await this.#postLinked(legs);
    const hasConflict = results.some(({ outcome }) => outcome.startsWith("ID_REUSED"));
    const reversals = hasConflict && (await repeatBackwardRefund(legs, (id) => this.#findChain(id)));
    return reversals ? this.#postLinked(reversals) : results;
  }

  async #postLinked(legs: readonly Transfer<LedgerName>[]): Promise<Result[]> {
    const results = await this.postAll(legs.map((leg, index) => (index < legs.length - 1 ? withFlag(leg, "LINKED") : leg)));
    const faults = results.filter((result) => result instanceof Fault);
    if (faults.length > 0) {
      // The other legs of an invalid leg only report that their chain is invalid, so prefer the fault with the cause.
      const { told } = faults.find(({ reason }) => reason !== "CHAIN_INVALID") ?? faults[0]!;
      const ids = faults.flatMap((fault) => fault.ids);
      throw new Fault(told, ids.length > 0, ids);
    }
    return results as Result[];
  }

  /**
   * Posts a payment, or commits, releases, adjusts or refunds an earlier one. The server builds its legs.
   *
   * A refusal is returned, not thrown, so check `posted`. Throws a TypeError for an unknown field or a wrong type, and a
   * `Fault` if there is no outcome. If `outcomeUnknown` is true, the money may have moved: post the same payment again.
   */
  async postPayment(payment: PaymentRequest, options: PaymentOptions = {}): Promise<PaymentResult> {
    return singleResult(await this.postPayments([payment], options));
  }

  /**
   * Posts up to 1000 independent payments, and returns one `PaymentResult` or `Fault` per payment, in order.
   *
   * Throws a `Fault` if the call as a whole got no results. A retry with the same payments is safe.
   */
  async postPayments(payments: readonly PaymentRequest[], options: PaymentOptions = {}): Promise<(PaymentResult | Fault)[]> {
    const request = encodePayments(requireBatchSize(payments, PAYMENTS_MAX), options);
    const ids = payments.map(({ id }) => id);
    return this.#sendItems<PaymentResultMessage & ItemMessage, PaymentResult>("PostPayments", request, ids, decodePaymentResult, options.dryRun);
  }

  /**
   * Reads the payment that a transfer belongs to, with its legs, its state and its later commits and refunds. Throws a
   * `Fault` if no transfer has this id.
   */
  async payment(id: string): Promise<StoredPayment> {
    return decodeStoredPayment(await this.#connection.read<StoredPaymentMessage>("GetPayment", { id }));
  }

  /**
   * Pays from several accounts in order, all or nothing, and returns one `Result` per source. Throws as `postChain`.
   *
   * Each source pays what it has available, and the last source pays the rest. That source can go negative, unless its
   * balance limit refuses the whole payment. The `moved` of each result is that source's part, which may be zero. The
   * first leg has the payment's `id`.
   */
  async postFrom(sources: readonly string[], payment: Payment<LedgerName> & LegOptions): Promise<Result[]> {
    return this.postChain(legsFromSources(sources, payment));
  }

  /**
   * Pays to up to 100 accounts in order, all or nothing, and returns one `Result` per leg. Throws as `postChain`.
   *
   * Each destination receives at most its debt or its `cap`, and the last one receives the rest. An account with a
   * maximum balance, or with an overdraft limit on credits, needs a cap. Without caps, there is one leg per destination.
   * With caps, a destination may have no leg or several legs. The first leg has the payment's `id`.
   */
  async postTo(destinations: readonly (string | Destination)[], payment: Allocation<LedgerName> & LegOptions): Promise<Result[]> {
    const legs = buildPostedLegs(destinations, payment);
    await checkDebts(this, destinations, legs[0]!.id!);
    return this.postChain(legs);
  }

  /** Like `postFrom`, but makes one reservation per source. End the hold with `commitFrom` or `releaseFrom`. */
  async reserveFrom(sources: readonly string[], payment: Payment<LedgerName> & LegOptions): Promise<Result[]> {
    return this.postChain(legsFromSources(sources, { ...payment, kind: "RESERVE" }));
  }

  /**
   * Posts an `amount` of a hold from `reserveFrom` in the order of its sources, by default all, and releases the rest.
   *
   * A source whose reservation has ended is skipped, but the commit is refused if it needs money that expired or was
   * released. For a source that pays nothing, `moved` is the amount released, so do not add up `moved` for a receipt.
   *
   * It looks up the hold by its id. A retry is safe only with the same `id`, which is the commit's own idempotency key.
   */
  async commitFrom(hold: string, { amount = AMOUNT_ALL, ...options }: Follower & LegOptions = {}): Promise<Result[]> {
    if (amount === 0n) {
      throw new RangeError("amount must be above zero; to commit nothing, release the hold");
    }
    return this.#endHold(hold, amount, options);
  }

  /** Releases the open reservations of a hold from `reserveFrom`. It looks up the hold by its id. */
  async releaseFrom(hold: string, options: Omit<Follower, "amount"> & LegOptions = {}): Promise<Result[]> {
    return this.#endHold(hold, 0n, options);
  }

  async #endHold(hold: string, amount: bigint, { keyedLegs, ...options }: Omit<Follower, "amount"> & LegOptions): Promise<Result[]> {
    const reservations = selectPayment(await this.chain(hold), hold);
    const earlierAttempt = options.id !== undefined && hasChanged(reservations) ? await this.#findChain(options.id) : [];
    const id = options.id ?? (keyedLegs ? newIdWithoutPlacement(reservations[0]!.debit) : newId());
    const legs = endingLegs(reservations, amount, { ...options, id }, earlierAttempt);
    return this.postChain(keyedLegs ? keyLegs(legs) : legs);
  }

  /**
   * Annotates or redacts a stored transfer, which needs the role `annotate`. A refusal is returned, so check `applied`.
   *
   * Throws a `Fault` if the transfer does not exist, or if there is no outcome. A retry is safe with the same `id`.
   */
  async annotate(change: AnnotationChange): Promise<AnnotationResult> {
    return (await this.annotateAll([change]))[0]!;
  }

  /**
   * Applies up to 1000 changes, and returns one result per change, in order. If a change is invalid or its transfer does
   * not exist, the call throws, and no change is applied.
   */
  async annotateAll(changes: readonly AnnotationChange[]): Promise<AnnotationResult[]> {
    const withIds = changes.map((change) => ({ ...change, id: resolveId(change.id ?? newId()) }));
    const [request, ids] = [{ changes: withIds.map(encodeAnnotationChange) }, withIds.map(({ id }) => id)];
    return this.#connection.ask("AnnotateTransfers", request, ids, ({ results }: { results: AnnotationResultMessage[] }) =>
      results.length === ids.length
        ? [results.map((result, index) => decodeAnnotationResult(ids[index]!, result)), undefined]
        : [undefined, toldBy(MISSING_RESULT_STATUS)],
    );
  }

  /** Creates one account and returns its result. Throws a `Fault` if there is no outcome. A retry is safe. */
  async createAccount(account: Account<LedgerName>): Promise<Result> {
    return singleResult(await this.createAccounts([account]));
  }

  /** Creates up to 8190 accounts, and returns one `Result` or `Fault` per account, in order. A retry is safe. */
  async createAccounts(accounts: readonly Account<LedgerName>[]): Promise<(Result | Fault)[]> {
    const request = { accounts: (await this.#connection.resolveLedgers(requireBatchSize(accounts))).map(accountMessage) };
    return this.#sendBatch("CreateAccounts", request, accounts.map(({ id }) => resolveId(id)));
  }

  /**
   * Changes the limits, blocks, name, description or metadata of an account, or freezes, unfreezes or closes it.
   *
   * `account` must come from `account(id)`, and the update is refused if the account has changed since. Throws a
   * `Fault` if there is no outcome. A retry with the same `change.id` returns the original outcome.
   */
  async updateAccount(account: AccountState, change: AccountChange): Promise<Result> {
    const id = resolveId(change.id ?? newId());
    const request = { updates: [updateMessage(account, { ...change, id })] };
    return singleResult(await this.#sendBatch("UpdateAccounts", request, [id]));
  }

  /** Reads one account with its version and balance. Throws a `Fault` if it does not exist. */
  async account(id: string, { stale }: { stale?: boolean } = {}): Promise<AccountState> {
    const request = { ids: [bytesOf(id, "id")], consistency: consistencyMessage(stale) };
    return this.#connection.ask("GetAccounts", request, [], ({ accounts: [item] }: AccountsPage) =>
      item?.answer === "state" ? [accountStateOf(item), undefined] : [undefined, toldBy(item?.fault ?? MISSING_RESULT_STATUS)],
    );
  }

  /**
   * Explains a refusal by a velocity limit: how much the limit allows now, and when it resets.
   *
   * Returns undefined for any other outcome, or if the limit has since been removed.
   */
  async whatIsLeft(refused: Result, transfer: Pick<Transfer, "debit" | "credit">): Promise<Left | undefined> {
    const [, limitedSide, span] = /^(DEBIT|CREDIT)_(PAYMENT|DAY|MONTH)_MAX_EXCEEDED$/.exec(refused.outcome) ?? [];
    const side = limitedSide === "DEBIT" ? "debit" : "credit";
    return limitedSide === undefined ? undefined : leftOf(await this.account(transfer[side]), side, span!);
  }

  /** Reads all ledgers, and returns them by ledger number. */
  async ledgers(): Promise<Map<number, Ledger>> {
    return new Map((await this.#connection.readLedgers()).map((ledger) => [ledger.ledger, ledger]));
  }

  async #resolveLedger<Item extends { ledger?: LedgerName }>(item: Item): Promise<Item & { ledger: number }> {
    return (await this.#connection.resolveLedgers([item]))[0]!;
  }

  /** Reads an account's posted balance at a past time, inclusive. Throws a `Fault` if the account does not exist. */
  async balanceAt(account: string, at: Date, { basis = "BOOKED", stale }: Pick<Period, "basis" | "stale"> = {}): Promise<bigint> {
    const options = { basis: `BASIS_${oneOf(["BOOKED", "VALUE"], basis, "basis")}`, consistency: consistencyMessage(stale) };
    const request = { account: bytesOf(account, "account"), time: nanoseconds(at ?? null, "at"), ...options };
    return signed((await this.#connection.read<{ balance: { balance: Halves } }>("GetBalanceAt", request)).balance.balance);
  }

  /**
   * Reads the balances of up to 8190 accounts, in the order of `ids`. A missing account is returned as undefined.
   *
   * A `partial` read is a `stale` read that leaves out the unavailable buckets of a split account.
   */
  async balances(ids: readonly string[], { stale, partial }: { stale?: boolean; partial?: boolean } = {}): Promise<(Balance | undefined)[]> {
    const options = { onlyBalances: true, consistency: consistencyMessage(stale || partial), returnPartialSuccess: partial };
    const request = { ids: requireBatchSize(ids).map((id) => bytesOf(id, "id")), ...options };
    return this.#connection.ask("GetAccounts", request, [], (response: { accounts: AccountAnswer[] }) => {
      const faults = response.accounts.filter((item) => item.answer !== "state").map((item) => toldBy(item.fault));
      const failure = faults.find((fault) => fault.code !== status.NOT_FOUND);
      return [failure === undefined ? response.accounts.map(balanceOf) : undefined, failure];
    });
  }

  /**
   * Reads up to 8190 transfers, including refused ones, in the order of `ids`. An unknown id is returned as undefined.
   *
   * With an `account` of the transfers, the lookup usually needs only that account's group. It is no filter.
   */
  async transfers(ids: readonly string[], options: { account?: string; stale?: boolean } = {}): Promise<(Found | undefined)[]> {
    const account = options.account === undefined ? undefined : bytesOf(options.account, "account");
    const request = { ids: requireBatchSize(ids).map((id) => bytesOf(id, "id")), account, consistency: consistencyMessage(options.stale) };
    return this.#connection.ask("GetTransfers", request, [], ({ transfers }: { transfers: TransferAnswer[] }) => {
      const faults = transfers.filter(({ stored }) => !stored).map(({ fault }) => toldBy(fault ?? MISSING_RESULT_STATUS));
      const failure = faults.find((fault) => fault.code !== status.NOT_FOUND);
      return [failure ? undefined : transfers.map(({ stored }) => (stored ? foundOf(stored) : undefined)), failure];
    });
  }

  /**
   * Generates up to 1000 ids for new accounts that will always be in the same group as `account`.
   *
   * Use them for accounts that often pay each other, because a transfer within a group costs about a third of a
   * cross-group transfer. Existing accounts do not move.
   */
  async idsNear(account: string, count = 1): Promise<string[]> {
    const request = { near: bytesOf(account, "account"), count: whole(count, "count", 1000) };
    return (await this.#connection.read<{ ids: Uint8Array[] }>("MakeIds", request)).ids.map(idOf);
  }

  /**
   * Reads all legs of a chain in order, given the id of any leg. An unlinked transfer is returned alone. Throws a
   * `Fault` if no transfer has this id.
   */
  async chain(id: string, { stale }: { stale?: boolean } = {}): Promise<Found[]> {
    return this.#readChain(id, { consistency: consistencyMessage(stale) });
  }

  /** Returns the legs of a chain, or none for an unused id. */
  async #findChain(id: string): Promise<Found[]> {
    try {
      return await this.#readChain(id, { hiddenAsMissing: true });
    } catch (error) {
      if (error instanceof Fault && error.code === status.NOT_FOUND) {
        return [];
      }
      throw error;
    }
  }

  async #readChain(id: string, fields: object): Promise<Found[]> {
    const request = { id: bytesOf(id, "id"), ...fields };
    return (await this.#connection.read<{ legs: FoundMessage[] }>("GetChain", request)).legs.map(foundOf);
  }

  /** Iterates over the transfers that match a search, in booking order. Pages are fetched on demand. */
  findTransfers(search: Search<LedgerName>): AsyncGenerator<Found, void, undefined> {
    return allRows(this.#findTransfersPages(search, {}));
  }

  /** Reads one page of `findTransfers`. */
  findTransfersPage(search: Search<LedgerName>, page: PageOptions = {}): Promise<ResultPage<Found>> {
    return firstPage(this.#findTransfersPages(search, page));
  }

  async *#findTransfersPages(search: Search<LedgerName>, start: PageOptions): Pages<Found> {
    for await (const page of this.#connection.pages<TransfersPage>("ListTransfers", { ...searchMessage(await this.#resolveLedger(search)), ...pageMessage(start) })) {
      yield { rows: page.transfers.map(foundOf), nextCursor: page.nextPageToken, ...markUnordered(...page.readAt) };
    }
  }

  /** Iterates over the accounts that match a search, yielding id, balance and account. */
  findAccounts(search: AccountSearch<LedgerName>): AsyncGenerator<FoundEntry, void, undefined> {
    return allRows(this.#findAccountsPages(search, {}));
  }

  /** Reads one page of `findAccounts`. */
  findAccountsPage(search: AccountSearch<LedgerName>, page: PageOptions = {}): Promise<ResultPage<FoundEntry>> {
    return firstPage(this.#findAccountsPages(search, page));
  }

  async *#findAccountsPages(request: AccountSearch<LedgerName>, start: PageOptions): Pages<FoundEntry> {
    const search = await this.#resolveLedger(request);
    const failed = ({ accounts }: AccountsPage): Told | undefined => {
      const fault = accounts.find((item) => item.answer !== "state")?.fault;
      return fault && toldBy(fault);
    };
    for await (const page of this.#connection.pages("ListAccounts", { ...accountSearchMessage(search), ...pageMessage(start) }, failed)) {
      if (filtersByState(search) && !page.isFilteredByState) {
        const failure = clientStatus(status.UNIMPLEMENTED, "a node cannot filter a split account by status or balance: connect to a router");
        throw new Fault({ ...failure, reason: "OPTION_IGNORED" }, false, []);
      }
      const rows = page.accounts.map(foundEntryOf);
      yield { rows, nextCursor: page.nextPageToken, ...markUnordered(...page.accounts.map(({ readAt }) => readAt)) };
    }
  }

  /**
   * Adds up the balances of many accounts per ledger. Each transfer counts on both sides or on neither, even while
   * payments run. A past time takes longer the more transfers were booked after it, so it may need a long `timeoutMs`.
   */
  async totals(search: TotalsSearch<LedgerName> = {}): Promise<Totals> {
    const resolved = await this.#resolveLedger(search);
    const response = await this.#connection.read<TotalsMessage>("GetTotals", totalsMessage(resolved), { isSlow: true });
    return totalsOf(response, resolved);
  }

  /**
   * Iterates over an account's creation and updates, each with its caller and time. Throws a `Fault` if the account does
   * not exist. For its declined payments, call `findTransfers` with `onlyRefusals`.
   */
  accountHistory(account: string, options: AccountHistoryOptions = {}): AsyncGenerator<AccountRevision, void, undefined> {
    return allRows(this.#accountHistoryPages(account, options, {}));
  }

  /** Reads one page of `accountHistory`. */
  accountHistoryPage(account: string, options: AccountHistoryOptions = {}, page: PageOptions = {}): Promise<ResultPage<AccountRevision>> {
    return firstPage(this.#accountHistoryPages(account, options, page));
  }

  async *#accountHistoryPages(account: string, options: AccountHistoryOptions, start: PageOptions): Pages<AccountRevision> {
    for await (const page of this.#connection.pages<RevisionsPage>("ListAccountChanges", { ...accountHistoryMessage(account, options), ...pageMessage(start) })) {
      yield { rows: page.changes.map(revisionOf), nextCursor: page.nextPageToken, ...markUnordered(page.readAt) };
    }
  }

  /** Iterates over an account's open reservations, oldest first. */
  holds(account: string): AsyncGenerator<Found, void, undefined> {
    return this.findTransfers({ account, openHolds: true });
  }

  /** Iterates over an account's entries with the running balance. Throws a `Fault` if the account does not exist. */
  statement(account: string, period: Period = {}): AsyncGenerator<Entry, void, undefined> {
    return allRows(this.#statementPages(account, period, {}));
  }

  /** Reads one page of `statement`. */
  statementPage(account: string, period: Period = {}, page: PageOptions = {}): Promise<ResultPage<Entry>> {
    return firstPage(this.#statementPages(account, period, page));
  }

  async *#statementPages(account: string, period: Period, start: PageOptions): Pages<Entry> {
    for await (const page of this.#connection.pages<EntriesPage>("ListEntries", { ...statementMessage(account, period), ...pageMessage(start) })) {
      const rows = page.entries.map(entryOf).filter(({ amount }) => !period.omitZero || amount > 0n);
      yield { rows, nextCursor: page.nextPageToken, ...markUnordered(page.readAt) };
    }
  }

  /**
   * Reads the audit trail of a transfer: each group's steps, the callers, and its commits, releases and reversals.
   * Throws a `Fault` if no transfer has this id.
   */
  async history(id: string, { stale }: { stale?: boolean } = {}): Promise<History> {
    return historyOf(await this.#connection.read<HistoryMessage>("GetTransferHistory", historyMessage(id, stale)));
  }

  /**
   * Iterates over ledger events as they happen, without end. Each transfer appears once, and the events of one group
   * arrive in order.
   *
   * The iterator reconnects after failures without skipping events. It throws a `Fault` if no server responds at the
   * start.
   */
  events(following?: Following<EventKind, LedgerName>): AsyncGenerator<Event, void, undefined>;
  events(following: Following<EventKind | AnnotationEventKind, LedgerName>): AsyncGenerator<Event<EventKind | AnnotationEventKind>, void, undefined>;
  // Calls use the first signature that fits, but `ReturnType` and mocking libraries use the last one.
  events(following?: Following<EventKind, LedgerName>): AsyncGenerator<Event, void, undefined>;
  events(following: Following<string, LedgerName> = {}): AsyncGenerator<Event<string>, void, undefined> {
    return follow(this.#connection, following as Following<EventKind, LedgerName>);
  }

  /** Like `events`, but yields each account's entries in order, one per side. A split account is ordered per bucket. */
  async *entries(following: Omit<Following<EventKind, LedgerName>, "refusals"> = {}): AsyncGenerator<AccountEntry, void, undefined> {
    for await (const event of follow(this.#connection, following, true)) {
      yield* entriesOf(event);
    }
  }

  /** Reads the closed business days and the next day to close. */
  async days(): Promise<BusinessDays> {
    return daysOf(await this.#connection.read("ReadDays", {}));
  }

  /**
   * Permanently closes the next business day after it has ended, which needs the role `operate`. After a `Fault` with an
   * unknown outcome, some groups may still book into the day, so call it again.
   */
  async closeDay(date: string): Promise<BusinessDays> {
    return this.#connection.ask("CloseDay", { date }, [date], (response: DaysMessage) => {
      const days = daysOf(response);
      const failure = clientStatus(status.UNAVAILABLE, `${date} is closed, except in the groups ${days.missing.join(", ")}`);
      return days.missing.length === 0 ? [days, undefined] : [undefined, { ...failure, reason: "GROUP_UNREACHABLE", mayBeLogged: true }];
    });
  }

  /** Reads the report of a closed day, which needs the role `audit`. Backdated transfers up to `knownAt` restate it. */
  async dayReport(date: string, { knownAt }: { knownAt?: string } = {}): Promise<DayReport> {
    return reportOf(await this.#connection.read<ReportMessage>("ReportDay", { date, knownAt }, { isSlow: true }), await this.ledgers());
  }

  /** Reads the chart of accounts and the locked period. */
  async bookSettings(): Promise<BookSettings> {
    return bookSettingsOf(await this.#connection.read("ReadBookSettings", {}));
  }

  /** Replaces the chart of accounts, which needs the role `operate`. After a `Fault` with an unknown outcome, call it again. */
  async setChart(chart: readonly ChartCode[]): Promise<BookSettings> {
    return this.#changeBooks("SetChart", { chart: chart.map(chartCodeMessage) }, "chart");
  }

  /**
   * Locks all days through `lastDay`, which needs the role `operate`. A transfer that is dated in those days is then
   * refused with PERIOD_LOCKED, even with the flag LATE. After a `Fault` with an unknown outcome, call it again.
   */
  async lockPeriod(lastDay: string): Promise<BookSettings> {
    return this.#changeBooks("LockPeriod", { date: lastDay }, lastDay);
  }

  /** Unlocks `firstDay` and all later days, which needs the role `unlock`. After a `Fault` with an unknown outcome, call it again. */
  async unlockPeriod(firstDay: string): Promise<BookSettings> {
    return this.#changeBooks("UnlockPeriod", { date: firstDay }, firstDay);
  }

  /** Repeats a change until every group has it. A `Fault` lists `subject` as its id. */
  async #changeBooks(method: string, request: object, subject: string): Promise<BookSettings> {
    return this.#connection.ask(method, request, [subject], (response: BookSettingsMessage) => {
      const settings = bookSettingsOf(response);
      const failure = clientStatus(status.UNAVAILABLE, `the groups ${settings.missing.join(", ")} do not have the change yet`);
      return settings.missing.length === 0 ? [settings, undefined] : [undefined, { ...failure, reason: "GROUP_UNREACHABLE", mayBeLogged: true }];
    });
  }

  /** Retries a batch until each item has an outcome or a fault. `holds` says which items are reservations. */
  #sendBatch(method: string, request: object, ids: readonly string[], holds: readonly boolean[] = []): Promise<(Result | Fault)[]> {
    return this.#sendItems(method, request, ids, (item: ResultMessage, index) => resultOf(ids[index]!, item.outcome, item.replayed, holds[index] ?? false, item));
  }

  /** Implements `#sendBatch` for any type of result. A dry run never has an unknown outcome. */
  async #sendItems<Message extends ItemMessage, Value>(
    method: string,
    request: object,
    ids: readonly string[],
    decodeResult: (message: Message, index: number) => Value,
    isDryRun = false,
  ): Promise<(Value | Fault)[]> {
    // Keep the first outcome, because a retry for other items would report this one as replayed.
    const outcomes: (Value | undefined)[] = [];
    const inDoubt = new Set<number>(); // Items that an attempt may have logged.
    let hasResponded = false;
    const read = (response: { results: Message[] }, mayBeLogged: boolean): [(Value | Fault)[], Told | undefined] => {
      hasResponded = true;
      if (isDryRun) {
        outcomes.length = 0; // Each payment of a dry run sees the effects of the earlier ones.
      }
      let retryStatus: Told | undefined;
      const results = ids.map((id, index) => {
        const item = response.results[index];
        if (item?.answer === "outcome") {
          outcomes[index] ??= decodeResult(item, index);
        }
        if (outcomes[index] !== undefined) {
          return outcomes[index];
        }
        const itemStatus = toldBy(item?.fault ?? MISSING_RESULT_STATUS);
        // `mayBeLogged` applies to this item only, not to the whole call. `failFast` must not end other items' retries.
        if (itemStatus.isTransient && (retryStatus === undefined || isOutage(retryStatus))) {
          retryStatus = { ...itemStatus, mayBeLogged: false };
        }
        if (!isDryRun && (mayBeLogged || itemStatus.mayBeLogged)) {
          inDoubt.add(index);
        }
        return new Fault(itemStatus, inDoubt.has(index), [id]);
      });
      return [results, retryStatus];
    };
    try {
      return await this.#connection.ask(method, request, isDryRun ? [] : ids, read);
    } catch (error) {
      if (!hasResponded || !(error instanceof Fault)) {
        throw error;
      }
      return ids.map((id, index) => outcomes[index] ?? new Fault(error.told, error.outcomeUnknown || inDoubt.has(index), [id]));
    }
  }
}

/** Returns the items, or throws the engine's BATCH_TOO_LARGE `Fault` before sending if there are too many. */
function requireBatchSize<Item>(items: readonly Item[], countMax = ITEMS_MAX): readonly Item[] {
  if (items.length > countMax) {
    const message = `a call can have at most ${countMax} items; got ${items.length}: send several calls`;
    const failure = toldBy({ code: status.INVALID_ARGUMENT, message, details: [] });
    throw new Fault({ ...failure, reason: "BATCH_TOO_LARGE", mayBeLogged: false, isTransient: false }, false, []);
  }
  return items;
}

/** Returns the result of a one-item call, or throws its fault. */
function singleResult<Value>([answer]: (Value | Fault)[]): Value {
  if (answer instanceof Fault) {
    throw answer;
  }
  return answer!;
}

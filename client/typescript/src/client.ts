// Posts transfers and reads balances. Outcomes are values, refusals too; only faults are thrown.

import { readFileSync } from "node:fs";
import { inspect } from "node:util";

import { ChannelCredentials, credentials, status } from "@grpc/grpc-js";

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
  namesLimits,
  updateMessage,
} from "./accounts.js";
import { AMOUNT_ALL } from "./amounts.js";
import { whole } from "./checks.js";
import { Connection, type Page } from "./connection.js";
import type { Event, Following } from "./events.js";
import { Fault, type StatusMessage, type Told, toldBy } from "./faults.js";
import { type AccountSearch, accountSearchMessage, type Found, type FoundMessage, foundOf, type Search, searchMessage } from "./finding.js";
import { follow } from "./following.js";
import { type History, type HistoryMessage, historyMessage, historyOf } from "./history.js";
import { bytesOf, idOf, newId } from "./ids.js";
import { type EntriesPage, type Entry, entryOf, type Period, statementMessage } from "./statements.js";
import { type Followed, type Follower, following, type Result, resultOf, type Transfer, transferMessage } from "./transfers.js";

const ITEMS_MAX = 8190;
const NO_ANSWER = { code: status.UNKNOWN, message: "the server left it out of its answer", details: [] };
const LEFT_OUT: Answer = { outcome: 0, fault: null, replayed: false };
/** Protobuf lets an older engine pass over what it does not know. */
const LIMITS_IGNORED: Told = {
  code: status.UNIMPLEMENTED,
  message:
    "the engine is of a version without names and limits over time, and did this without them: upgrade it, then set" +
    " them by an update of the account",
  reason: "LIMITS_IGNORED",
  mayBeLogged: false,
  isTransient: false,
  retryAfterMs: undefined,
};

export interface Options {
  /** How long a call may take, retries included; 10 000 if left out. */
  timeoutMs?: number;
  /** For TLS: the authority to trust, this service's certificate and its key, in PEM: paths, or what the files hold. */
  ca?: string | Buffer;
  cert?: string | Buffer;
  key?: string | Buffer;
  /** Or gRPC's own, made by the very copy of @grpc/grpc-js that this package has. */
  credentials?: ChannelCredentials;
}

interface Answer {
  answer?: string;
  outcome: string | number;
  fault: StatusMessage | null;
  replayed: boolean;
  knowsLimits?: boolean;
}

/** For each item: whether it is a reservation, and whether it names limits over time. */
type Marks = Partial<Record<"holds" | "limited", readonly boolean[]>>;

interface TransfersPage extends Page {
  transfers: FoundMessage[];
}

interface AccountsPage extends Page {
  accounts: AccountAnswer[];
}

interface LedgersPage extends Page {
  ledgers: Ledger[];
}

/** A connection to a router or node. */
export class PostingClient {
  readonly #connection: Connection;

  /** `address`: host:port. */
  constructor(address: string, options: Options = {}) {
    const timeoutMs = options.timeoutMs ?? 10_000;
    if (typeof timeoutMs !== "number" || Number.isNaN(timeoutMs)) {
      throw new TypeError(`timeoutMs is ${inspect(timeoutMs)}; it must be a number of milliseconds`);
    }
    this.#connection = new Connection(address, shownOf(options), timeoutMs);
  }

  close(): void {
    this.#connection.close();
  }

  /** Posts one transfer. */
  async post(transfer: Transfer): Promise<Result> {
    return only(await this.postAll([transfer]));
  }

  /** Holds an amount until it is committed, released, or `timeoutS` seconds have passed. */
  reserve(transfer: Omit<Transfer, "kind" | "followed">): Promise<Result> {
    return this.post({ ...transfer, kind: "RESERVE" });
  }

  /** Posts a reservation: an `amount` of it, or all that is left. The rest is released, unless `keepRest`. */
  commit(hold: Followed, { keepRest, ...how }: Follower & { keepRest?: boolean } = {}): Promise<Result> {
    return this.post({ ...following("COMMIT", hold, how, AMOUNT_ALL), flags: keepRest ? ["KEEP_REST"] : [] });
  }

  /** Gives back what is left of a reservation. */
  release(hold: Followed, how: Omit<Follower, "amount"> = {}): Promise<Result> {
    return this.post(following("RELEASE", hold, how, 0n));
  }

  /** Moves money of an earlier transfer back: an `amount` of it, or all that is left. */
  reverse(transfer: Followed, how: Follower = {}): Promise<Result> {
    return this.post(following("REVERSE", transfer, how, AMOUNT_ALL));
  }

  /** Posts up to 8190 transfers in one call: one `Result` or `Fault` for each, in order. */
  async postAll(transfers: readonly Transfer[]): Promise<(Result | Fault)[]> {
    const whole = few(transfers).map((transfer) => ({ ...transfer, id: transfer.id ?? newId() }));
    const request = { transfers: whole.map(transferMessage) };
    const holds = whole.map(({ kind }) => kind === "RESERVE");
    return this.#settle("PostTransfers", request, whole.map(({ id }) => id), { holds });
  }

  /** Creates one account. */
  async createAccount(account: Account): Promise<Result> {
    return only(await this.createAccounts([account]));
  }

  /** Creates up to 8190 accounts: one `Result` or `Fault` for each, in order. */
  async createAccounts(accounts: readonly Account[]): Promise<(Result | Fault)[]> {
    const request = { accounts: few(accounts).map(accountMessage) };
    return this.#settle("CreateAccounts", request, accounts.map(({ id }) => id), { limited: accounts.map(namesLimits) });
  }

  /** Changes limits or the name of an account as it was read, freezes, thaws or closes it; refused if it changed since. */
  async updateAccount(account: AccountState, change: AccountChange): Promise<Result> {
    const id = change.id ?? newId();
    const request = { updates: [updateMessage(account, { ...change, id })] };
    return only(await this.#settle("UpdateAccounts", request, [id], { limited: [namesLimits(change) || change.name !== undefined] }));
  }

  /** Reads one account; throws a `Fault` if there is none. */
  async account(id: string): Promise<AccountState> {
    return this.#connection.ask("GetAccounts", { ids: [bytesOf(id, "id")] }, [], ({ accounts: [one] }: AccountsPage) =>
      one?.answer === "state" ? [accountStateOf(one), undefined] : [undefined, toldBy(one?.fault ?? NO_ANSWER)],
    );
  }

  /**
   * Reads what the limit over time leaves now that refused a transfer, and when more is free; undefined after any other
   * outcome, or if that limit was taken off since.
   */
  async whatIsLeft(refused: Result, transfer: Pick<Transfer, "debit" | "credit">): Promise<Left | undefined> {
    const [, whose, span] = /^(DEBIT|CREDIT)_(PAYMENT|DAY|MONTH)_MAX_EXCEEDED$/.exec(refused.outcome) ?? [];
    const side = whose === "DEBIT" ? "debit" : "credit";
    return whose === undefined ? undefined : leftOf(await this.account(transfer[side]), side, span!);
  }

  /** Reads the ledgers, by number. */
  async ledgers(): Promise<Map<number, Ledger>> {
    const found = new Map<number, Ledger>();
    for await (const page of this.#connection.pages<LedgersPage>("ListLedgers", {})) {
      page.ledgers.forEach(({ ledger, code, scale }) => found.set(ledger, { ledger, code, scale }));
    }
    return found;
  }

  /** Reads what accounts hold, in the order of the ids; undefined where there is no such account. */
  async balances(ids: readonly string[]): Promise<(Balance | undefined)[]> {
    const request = { ids: few(ids).map((id) => bytesOf(id, "id")) };
    return this.#connection.ask("GetAccounts", request, [], (response: { accounts: AccountAnswer[] }) => {
      const faults = response.accounts.filter((one) => one.answer !== "state").map((one) => toldBy(one.fault));
      const serious = faults.find((told) => told.code !== status.NOT_FOUND);
      return [serious === undefined ? response.accounts.map(balanceOf) : undefined, serious];
    });
  }

  /**
   * Makes up to 1000 ids for new accounts that pay this one, or each other, all day: they will live in its group for
   * ever, where transfers cost a third. Accounts that exist do not move.
   */
  async idsNear(account: string, count = 1): Promise<string[]> {
    const request = { near: bytesOf(account, "account"), count: whole(count, "count", 1000) };
    return (await this.#connection.read<{ ids: Uint8Array[] }>("MakeIds", request)).ids.map(idOf);
  }

  /** Finds the transfers of an account, or those with a reference, in order of booking, page after page. */
  async *findTransfers(search: Search): AsyncGenerator<Found, void, undefined> {
    for await (const page of this.#connection.pages<TransfersPage>("ListTransfers", searchMessage(search))) {
      yield* page.transfers.map(foundOf);
    }
  }

  /** Finds accounts by ledger, code or reference: their ids, with what they hold, and the accounts themselves. */
  async *findAccounts(search: AccountSearch): AsyncGenerator<FoundEntry, void, undefined> {
    const failed = ({ accounts }: AccountsPage): Told | undefined => {
      const fault = accounts.find((one) => one.answer !== "state")?.fault;
      return fault && toldBy(fault);
    };
    for await (const page of this.#connection.pages("ListAccounts", accountSearchMessage(search), failed)) {
      // A group of a version without names passes over the one that is sought.
      yield* page.accounts.map(foundEntryOf).filter((one) => one[2].name || !search.name);
    }
  }

  /** Finds an account's open reservations, oldest first. */
  holds(account: string): AsyncGenerator<Found, void, undefined> {
    return this.findTransfers({ account, openHolds: true });
  }

  /** Tells the entries of an account, each with the balance after it. Throws a `Fault` if there is no such account. */
  async *statement(account: string, period: Period = {}): AsyncGenerator<Entry, void, undefined> {
    for await (const page of this.#connection.pages<EntriesPage>("ListEntries", statementMessage(account, period))) {
      yield* page.entries.map(entryOf);
    }
  }

  /** Tells the life of a transfer: what each group did for it, who asked, what followed it. Throws a `Fault` if there is none. */
  async history(id: string, { stale }: { stale?: boolean } = {}): Promise<History> {
    return historyOf(await this.#connection.read<HistoryMessage>("GetTransferHistory", historyMessage(id, stale)));
  }

  /**
   * Follows what happens, without end and without a gap: each transfer once, those of a group in its order. Goes on by
   * itself wherever a server fails; throws a `Fault` if none answers at the beginning.
   */
  events(following: Following = {}): AsyncGenerator<Event, void, undefined> {
    return follow(this.#connection, following);
  }

  /** Asks until each item has its outcome, or its fault: no later attempt takes back what an earlier one was told. */
  async #settle(method: string, request: object, ids: readonly string[], { holds = [], limited = [] }: Marks): Promise<(Result | Fault)[]> {
    const told: (Result | Fault | undefined)[] = []; // asked again because of others, it would come back as replayed
    const doubted = new Set<number>(); // items that some attempt may have logged
    let isAnswered = false;
    const read = (response: { results: Answer[] }, mayBeLogged: boolean): [(Result | Fault)[], Told | undefined] => {
      isAnswered = true;
      let again: Told | undefined;
      const answers = ids.map((id, at) => {
        const { answer, outcome, fault, replayed, knowsLimits } = response.results[at] ?? LEFT_OUT;
        if (answer === "outcome") {
          const result = resultOf(id, outcome, replayed, holds[at] ?? false);
          told[at] ??= result.posted && limited[at] && !knowsLimits ? new Fault(LIMITS_IGNORED, false, [id]) : result;
        }
        if (told[at] !== undefined) {
          return told[at];
        }
        const why = toldBy(fault ?? NO_ANSWER);
        again ??= why.isTransient ? { ...why, mayBeLogged: false } : undefined; // which is said of one item alone
        if (mayBeLogged || why.mayBeLogged) {
          doubted.add(at);
        }
        return new Fault(why, doubted.has(at), [id]);
      });
      return [answers, again];
    };
    try {
      return await this.#connection.ask(method, request, ids, read);
    } catch (error) {
      if (!isAnswered || !(error instanceof Fault)) {
        throw error;
      }
      return ids.map((id, at) => told[at] ?? new Fault(error.told, error.outcomeUnknown || doubted.has(at), [id]));
    }
  }
}

/** Returns the items of a call; throws the engine's own `Fault` for more than it takes, before any is sent. */
function few<Item>(items: readonly Item[]): readonly Item[] {
  if (items.length > ITEMS_MAX) {
    const message = `${items.length} items in one call are more than ${ITEMS_MAX}; send several calls`;
    const told = toldBy({ code: status.INVALID_ARGUMENT, message, details: [] });
    throw new Fault({ ...told, reason: "BATCH_TOO_LARGE", mayBeLogged: false, isTransient: false }, false, []);
  }
  return items;
}

/** Returns the result of a call for one item; throws its fault. */
function only([answer]: (Result | Fault)[]): Result {
  if (answer instanceof Fault) {
    throw answer;
  }
  return answer!;
}

/** Returns what to connect with; throws an error for what would not do. */
function shownOf({ ca, cert, key, credentials: given }: Options): ChannelCredentials {
  const isPem = ca !== undefined || cert !== undefined || key !== undefined;
  if (given !== undefined && isPem) {
    throw new TypeError("credentials and ca, cert and key exclude each other: give one or the other");
  }
  if (given !== undefined && !(given instanceof ChannelCredentials)) {
    throw new TypeError("credentials are of another copy of @grpc/grpc-js, which this one cannot use: give ca, cert and key");
  }
  if (!isPem) {
    return given ?? credentials.createInsecure();
  }
  if ((cert === undefined) !== (key === undefined)) {
    throw new TypeError("a certificate and its key belong together: give both, cert and key");
  }
  const [root, secret, chain] = [ca, key, cert].map((one) => (typeof one === "string" ? readFileSync(one) : one ?? null));
  return credentials.createSsl(root, secret, chain);
}

// Runs conformance commands with the TypeScript client.

import assert from "node:assert";
import { createInterface } from "node:readline";
import { setTimeout as pause } from "node:timers/promises";

import { status } from "@grpc/grpc-js";
import { Fault, formatAmount, idFor, keyLegs, legId, minorUnits, NO_LIMIT, PostingClient } from "posting-engine-client";
import { amountsMoved, refundBackwards, refundInProportion, splitByPercentages, splitByShares, withConditions } from "posting-engine-client";

const SCALE = 2;

let connected;

const format = (minor) => formatAmount(minor, SCALE);
const formatTime = (date) => date?.toISOString().replace(/\.\d+/, "");
const parseBalance = (text) => text && (text.startsWith("-") ? -minorUnits(text.slice(1), SCALE) : minorUnits(text, SCALE));
const formatMaximum = (minor) => (minor === undefined ? null : minor === NO_LIMIT ? "none" : format(minor));

function parseControls({ debit_block, credit_block, balance_max, day_max }) {
  const parseLimit = (text) => (text === "none" ? NO_LIMIT : parseBalance(text));
  return { debitBlock: debit_block, creditBlock: credit_block, balanceMax: parseLimit(balance_max), debitLimits: day_max && { dayMax: parseLimit(day_max) } };
}

function formatControls({ debitBlock = null, creditBlock = null, balanceMax, addedBalanceLimit, redacted = false } = {}) {
  const no_overdraft = addedBalanceLimit === "DEBITS_MUST_NOT_EXCEED_CREDITS";
  return { debit_block: debitBlock, credit_block: creditBlock, balance_max: formatMaximum(balanceMax), no_overdraft, redacted };
}

function formatRevision({ version, askedBy, created, change: { id, ...settings } = {} }) {
  const changed = Object.keys(settings).map((name) => name.replace(/[A-Z]/g, (letter) => `_${letter.toLowerCase()}`));
  return { version, caller: askedBy, changed, debit_block: (created ?? settings).debitBlock ?? null };
}

function parseTransfer({ id, debit, credit, amount, ledger, reference, description, metadata, effective_at, balances, linked, flags = [] }) {
  return {
    id,
    debit,
    credit,
    amount: minorUnits(amount, SCALE),
    ledger,
    referenceText: reference,
    description,
    metadata,
    balances,
    flags: linked ? [...flags, "LINKED"] : flags,
    effectiveAt: effective_at && new Date(effective_at),
  };
}

function postDependent(client, { op, id, original, amount }) {
  return client[op](parseTransfer(original), { id, ...(amount && { amount: minorUnits(amount, SCALE) }) });
}

function formatStored({ id, kind, debit, credit, moved, outcome, metadata = {}, reservationState, committed, remaining, ...rest }) {
  const { description = "", annotations = {}, annotationsVersion = 0, redacted = false, askedBy = "" } = rest;
  const details = { description, annotations, annotations_version: annotationsVersion, redacted, caller: askedBy };
  const reservation = reservationState && { state: reservationState, committed: format(committed), remaining: format(remaining) };
  const adjustment = { total: rest.adjustedAmount, expires_at: formatTime(rest.adjustedDeadline) };
  return { id, kind, debit, credit, moved: format(moved), outcome, metadata, ...details, ...reservation, ...adjustment };
}

const formatChange = ({ askedBy, ...change }) => ({ ...change, caller: askedBy });

function formatEntry({ id, side, amount, balance, effectiveAt, referenceText, metadata = {} }) {
  const effective_at = formatTime(effectiveAt);
  return { id, side, amount: format(amount), balance: format(balance), effective_at, reference: referenceText, metadata };
}

/** Renames the fields of a payment or its result at every depth, except for the keys of metadata. */
function renameFields(value, rename) {
  if (Array.isArray(value)) return value.map((item) => renameFields(item, rename));
  if (value?.constructor !== Object) return value;
  return Object.fromEntries(Object.entries(value).map(([name, item]) => [rename(name), name === "metadata" ? item : renameFields(item, rename)]));
}

function parsePayment({ flags, ...fields }) {
  const payment = renameFields(fields, (name) => name.replace(/_(.)/g, (_, letter) => letter.toUpperCase()));
  return { ...payment, flags: flags?.map((flag) => flag.replace("TRANSFER_FLAG_", "")) };
}

const formatPayment = (payment) => renameFields(payment, (name) => name.replace(/[A-Z]/g, (letter) => `_${letter.toLowerCase()}`));

const formatBookSettings = ({ chart, lockedThrough }) => ({ chart, locked_through: lockedThrough });

/** A replacer for JSON.stringify that formats the amounts of each result. */
function formatResults(_, value) {
  if (value?.replayed === undefined) {
    return typeof value === "bigint" ? format(value) : value;
  }
  return { ...value, moved: value.moved, debit_balance: value.debitBalance, credit_balance: value.creditBalance };
}

function formatError(error) {
  if (error instanceof Fault && error.outcomeUnknown) {
    return { error: "unknown_outcome", message: error.message, ids: error.ids, reason: error.reason };
  }
  const isInvalid = error instanceof TypeError || error instanceof RangeError || error.code === status.INVALID_ARGUMENT;
  return { error: isInvalid ? "invalid" : "failed", message: error.stack, reason: error.reason };
}

async function collect(items, convert, count = Infinity) {
  const collected = [];
  for await (const item of items) {
    if (collected.push(convert(item)) === count) {
      break;
    }
  }
  return collected;
}

const commandsFor = (client) => ({
  connect({ servers, timeout_ms, fail_fast, ca, token }) {
    client?.close();
    connected = new PostingClient(servers, { timeoutMs: timeout_ms, failFast: fail_fast, ca, token: token && (async () => token) });
    return {};
  },
  create_account({ id, ledger, no_overdraft, metadata, owner, ...controls }) {
    const flags = no_overdraft ? ["DEBITS_MUST_NOT_EXCEED_CREDITS"] : [];
    return client.createAccount({ id, ledger, flags, metadata, owner, ...parseControls(controls) });
  },
  async update_account({ id, account, description, metadata, frozen, closed, redact, no_overdraft, owner, ...controls }) {
    const addBalanceLimit = no_overdraft ? "DEBITS_MUST_NOT_EXCEED_CREDITS" : undefined;
    const change = { id, description, metadata, frozen, closed, redact, addBalanceLimit, owner, ...parseControls(controls) };
    return client.updateAccount(await client.account(account), change);
  },
  async new_ids_for({ account, count }) {
    const ids = [];
    while (ids.length < count) ids.push(await client.newIdFor(account));
    return { ids };
  },
  post: ({ transfer }) => client.post(parseTransfer(transfer)),
  reserve: ({ transfer }) => client.reserve(parseTransfer(transfer)),
  commit: (command) => postDependent(client, command),
  release: (command) => postDependent(client, command),
  reverse: (command) => postDependent(client, command),
  follow: ({ id, original, kind, flags, amount = "0", expected_total }) => {
    const expectedTotal = expected_total && minorUnits(expected_total, SCALE);
    return client.post({ ...parseTransfer(original), id, kind, followed: original.id, amount: minorUnits(amount, SCALE), flags, expectedTotal });
  },
  adjust: ({ id, original, amount, expires_after_s }) => client.adjust(parseTransfer(original), minorUnits(amount, SCALE), { id, timeoutS: expires_after_s }),
  async batch({ transfers, strict_order }) {
    const results = await client.postAll(transfers.map(parseTransfer), { strictOrder: strict_order });
    return { results: results.map((result) => (result instanceof Fault ? formatError(result) : result)) };
  },
  chain: async ({ transfers }) => ({ results: await client.postChain(transfers.map(parseTransfer)) }),
  post_payment: ({ payment, dry_run, balances }) => client.postPayment(parsePayment(payment), { dryRun: dry_run, balances }).then(formatPayment),
  async post_payments({ payments, dry_run, balances }) {
    const results = await client.postPayments(payments.map(parsePayment), { dryRun: dry_run, balances });
    return { results: results.map((result) => (result instanceof Fault ? formatError(result) : formatPayment(result))) };
  },
  get_payment: ({ id }) => client.payment(id).then(formatPayment),
  id_for: async ({ id, text }) => ({ id: idFor(id, text) }),
  async post_from({ sources, transfer, keyed_legs }) {
    return { results: await client.postFrom(sources, { ...parseTransfer(transfer), keyedLegs: keyed_legs }) };
  },
  async reserve_from({ sources, transfer, keyed_legs }) {
    return { results: await client.reserveFrom(sources, { ...parseTransfer(transfer), keyedLegs: keyed_legs }) };
  },
  async post_to({ destinations, transfer, keyed_legs }) {
    const parsed = destinations.map(({ credit, cap }) => (cap ? { account: credit, cap: minorUnits(cap, SCALE) } : credit));
    return { results: await client.postTo(parsed, { ...parseTransfer(transfer), keyedLegs: keyed_legs }) };
  },
  async post_if({ conditions, transfers }) {
    const parsed = conditions.map(({ account, at_least, at_most, available }) => ({ account, atLeast: parseBalance(at_least), atMost: parseBalance(at_most), available }));
    return { results: await client.postChain(withConditions(parsed, transfers.map(parseTransfer))) };
  },
  async commit_from({ id, hold, amount, metadata, balances, keyed_legs: keyedLegs }) {
    return { results: await client.commitFrom(hold, { id, amount: amount && minorUnits(amount, SCALE), metadata, balances, keyedLegs }) };
  },
  async release_from({ id, hold, metadata, balances, keyed_legs: keyedLegs }) {
    return { results: await client.releaseFrom(hold, { id, metadata, balances, keyedLegs }) };
  },
  async split({ id, debit, amount, ledger, parts, by, remainder_to, keyed_legs }) {
    const shares = parts.map(({ credit, share }) => [credit, share]);
    const amounts = (by === "shares" ? splitByShares : splitByPercentages)(minorUnits(amount, SCALE), shares, { remainderTo: remainder_to });
    const legs = [...amounts].map(([credit, part], index) => {
      return { id: index ? legId(id, String(index)) : id, debit, credit, amount: part, ledger };
    });
    return { results: await client.postChain(keyed_legs ? keyLegs(legs) : legs) };
  },
  async refund({ id, leg, amount, refunded_before, other_chains = [], finds_attempt, backwards, metadata, keyed_legs }) {
    if (refunded_before === undefined) {
      return { results: await client.postChain(refundBackwards(await client.chain(leg), minorUnits(amount, SCALE), { id })) };
    }
    const options = { id, refundedBefore: minorUnits(refunded_before, SCALE) };
    const chains = await Promise.all([leg, ...other_chains].map((anyLeg) => client.chain(anyLeg)));
    if (finds_attempt) options.earlierAttempt = (await client.transfers([id]))[0] ? await client.chain(id) : [];
    const reversals = (backwards ? refundBackwards : refundInProportion)(chains.flat(), minorUnits(amount, SCALE), options);
    return { results: await client.postChain((keyed_legs ? keyLegs(reversals) : reversals).map((reversal) => ({ ...reversal, metadata }))) };
  },
  annotate({ id, original, set, remove, expected_version, redact }) {
    return client.annotate({ id, transfer: original.id, set, remove, expectedVersion: expected_version, redact });
  },
  annotation_history: async ({ id }) => ({ changes: ((await client.history(id)).annotationChanges ?? []).map(formatChange) }),
  async balance({ account, consistency }) {
    const [balance] = await client.balances([account], { stale: consistency === "stale", partial: consistency === "partial" });
    return { balance: balance ? { ...balance, left_today: balance.debitAllowance?.leftToday ?? null } : null };
  },
  balance_at: async ({ account, at, basis }) => ({ posted: await client.balanceAt(account, new Date(at), { basis }) }),
  async page({ list, account, count, cursor }) {
    const page = { cursor, size: count };
    const { rows, nextCursor } = await (list === "search" ? client.findTransfersPage({ account }, page) : client.statementPage(account, {}, page));
    return { rows, cursor: nextCursor };
  },
  async entries({ sources, count, cursor }) {
    const entries = client.entries({ from: cursor ?? new Date(0), accounts: sources });
    return { entries: await collect(entries, ({ event, eventId, ...entry }) => ({ ...entry, id: event.id, event_id: eventId }), count) };
  },
  days: async () => ({ closed: (await client.days()).closed.map(({ date }) => date) }),
  book_settings: () => client.bookSettings().then(formatBookSettings),
  set_chart: ({ chart }) => client.setChart(chart).then(formatBookSettings),
  lock_period: ({ date }) => client.lockPeriod(date).then(formatBookSettings),
  unlock_period: ({ date }) => client.unlockPeriod(date).then(formatBookSettings),
  async statements({ key, period }) {
    const { statements, metadataValues } = await client.totals({ period, withStatements: true, metadataKey: key });
    const [{ assets, earlierResult, result, balanceSheet, incomeStatement }] = statements;
    return {
      assets: format(assets),
      earlier_result: format(earlierResult),
      result: format(result),
      lines: [...balanceSheet, ...incomeStatement].map((line) => ({ ...line, amount: format(line.amount), subtotal: format(line.subtotal) })),
      values: metadataValues.map(({ value, code, balance }) => ({ value, code, balance: format(balance) })),
    };
  },
  close_day: ({ date }) => client.closeDay(date),
  day_report: ({ date }) => client.dayReport(date).then(({ lines, isBalanced }) => ({ lines, balanced: isBalanced })),
  together: async ({ commands }) => ({ responses: await Promise.all(commands.map(respond)) }),
  async load({ kind, callers, count, sources }) {
    const run = async (_, caller) => {
      for (let round = 0; round < count; round++) {
        const first = (2 * (round * callers + caller)) % sources.length;
        const [debit, credit] = sources.slice(first, first + 2);
        assert(kind === "balance" ? (await client.balances([debit]))[0] : (await client.post({ debit, credit, amount: 1n, ledger: 1 })).posted);
      }
    };
    await Promise.all(Array.from({ length: callers }, run));
    return {};
  },
  async unordered_marks({ account }) {
    const reads = {
      balance: (await client.balances([account]))[0],
      account: (await client.account(account)).balance,
      statement: await client.statementPage(account),
      search: await client.findTransfersPage({ account }),
      accounts: await client.findAccountsPage({}),
      history: await client.accountHistoryPage(account),
      totals: await client.totals(),
    };
    return Object.fromEntries(Object.entries(reads).map(([name, read]) => [name, "isUnordered" in read]));
  },
  async lookup({ id, account }) {
    const [found] = await client.transfers([id], { account });
    return { transfer: found ? formatStored(found) : null };
  },
  async lookup_chain({ id }) {
    const legs = await client.chain(id).catch((error) => (error.code === status.NOT_FOUND ? null : Promise.reject(error)));
    return { transfers: legs && legs.map(formatStored) };
  },
  amounts_moved: async ({ id }) => ({ amounts: [...amountsMoved(await client.chain(id)).values()].map(format) }),
  async search({ account, reference, metadata, code, since, only_refusals, annotations, flags, caller, owners }) {
    const byKey = account ? { account, onlyRefusals: only_refusals } : { referenceText: reference, metadata };
    const criteria = code ? { codes: [code], from: new Date(since) } : byKey;
    return { transfers: await collect(client.findTransfers({ ...criteria, annotations, flags, caller, owners }), formatStored) };
  },
  async find_accounts({ name, metadata, ledger, statuses, overdrawn, balance_min, balance_max, owners }) {
    const formatAccount = ([id, , { name = "", description, metadata = {}, debitBlock = "", creditBlock = "", balanceMax, redacted, owner = "" }]) => {
      return { id, name, description, metadata, owner, ...formatControls({ debitBlock, creditBlock, balanceMax, redacted }) };
    };
    const bounds = { ledger, balanceMin: parseBalance(balance_min), balanceMax: parseBalance(balance_max) };
    return { accounts: await collect(client.findAccounts({ name, metadata, statuses, overdrawn, owners, ...bounds }), formatAccount) };
  },
  async account_history({ account, newest_first }) {
    return { revisions: await collect(client.accountHistory(account, { newestFirst: newest_first }), formatRevision) };
  },
  async totals({ name, code, at, by_code, owners }) {
    const { ledgers, codes } = await client.totals({ name, codes: code && [code], at: at && new Date(at), byCode: by_code, owners });
    const formatTotal = ({ ledger, code, accounts, debitBalance, creditBalance, balance }) => {
      return { ledger: ledger.code, code, accounts, debit_balance: format(debitBalance), credit_balance: format(creditBalance), balance: format(balance) };
    };
    return { ledgers: ledgers.map(formatTotal), codes: codes?.map(formatTotal) };
  },
  async statement({ account, newest_first, omit_zero }) {
    return { entries: await collect(client.statement(account, { newestFirst: newest_first, omitZero: omit_zero }), formatEntry) };
  },
  async events({ account, owners, count, cursor, kind = "POST", subscription }) {
    const events = client.events({ from: cursor ?? new Date(0), accounts: account && [account], owners, kinds: [kind], subscription });
    const formatEvent = ({ id, kind, amount, metadata = kind === "POST" ? {} : null, newDescription = null, adjustedBy, controls, cursor, ...rest }) => {
      const { eventId, description = "", flags, askedBy, redacted = false, followed, annotation, owner = "" } = rest;
      const details = { event_id: eventId, description, owner, flags, caller: askedBy, redacted, original: followed, annotation: annotation ? formatChange(annotation) : null };
      return { id, kind, amount: format(amount), metadata, new_description: newDescription, adjusted_by: adjustedBy, controls: formatControls(controls), cursor, ...details };
    };
    return { events: await collect(events, formatEvent, count) };
  },
});

async function respond({ delay_ms, ...command }) {
  const { op, timeout_ms, cancel_after_ms, token } = command;
  try {
    if (delay_ms) await pause(delay_ms);
    const settings = { ...(timeout_ms && { timeoutMs: timeout_ms }), ...(cancel_after_ms && { signal: AbortSignal.timeout(cancel_after_ms) }) };
    return await commandsFor(op === "connect" ? connected : connected.with({ ...settings, ...(token && { token }) }))[op](command);
  } catch (error) {
    return formatError(error);
  }
}

for await (const line of createInterface({ input: process.stdin })) {
  console.log(JSON.stringify(await respond(JSON.parse(line)), formatResults));
}
connected?.close();

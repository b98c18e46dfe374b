// Data that no watch delivers: the status, the usage, the services, the queue and the history.
//
// A page calls these functions each time it is drawn, and gets `{ value }`, `{ error }`, or `{}` while the data loads.
// Data is loaded again as long as a page asks for it. An error replaces the value, so an old value never looks current.

import { call, itemsOf, listPages } from "./api.js";
import { toOwner, toRecord, toRequest, toService, toStatus, toSum, toUsage, withNumbers } from "./messages.js";

/** @import { HistoryRecord } from "./messages.js" */
/** @import * as wire from "./wire.js" */

/**
 * @template Value
 * @typedef {{ value?: Value, error?: Error }} Polled
 */

/**
 * A query covers the `spanMs` before `untilMs`. Without `untilMs`, its period ends now.
 * @typedef {object} HistoryQuery
 * @property {number} spanMs
 * @property {number} [untilMs]
 * @property {string} [worker]
 * @property {string} [gpu]
 * @property {string | number} [port]
 * @property {string} [owner]
 * @property {string} [name]
 */

/** @typedef {ReturnType<typeof coverage>} Coverage */
/** @typedef {Coverage & { records: HistoryRecord[] }} Records */

const INTERVAL_MS = 2000;
const LATE_MS = 6000;
const HISTORY_INTERVAL_MS = 10_000;
/** The pause after a load is at least this many times its duration, so a large cluster gets fewer requests. */
const PAUSE_FACTOR = 4;
const PAUSE_MAX_MS = 20_000;
/** A query of the history ends after this number of records or pages. */
const RECORDS_MAX = 5000;
const PAGES_MAX = 20;

/** @type {Map<string, { result: Polled<unknown>, dueAtMs: number, startMs: number, isUsed: boolean }>} */
const entries = new Map();
/** @type {() => void} */
let onChange;

/**
 * Draws a page with `draw`, and drops the data that it has not asked for. Later results call `redraw`.
 * @param {() => void} draw
 * @param {() => void} redraw
 */
export function withPolls(draw, redraw) {
  onChange = redraw;
  entries.forEach((entry) => (entry.isUsed = false));
  draw();
  entries.forEach((entry, key) => entry.isUsed || entries.delete(key));
}

/** Drops all data, which is outdated after the page was hidden. */
export const forgetPolls = () => entries.clear();

/**
 * @template Value
 * @param {string} key
 * @param {() => Promise<Value>} load
 */
function poll(key, load, intervalMs = INTERVAL_MS) {
  const entry = entries.get(key) ?? { result: {}, dueAtMs: 0, startMs: 0, isUsed: true };
  entries.set(key, Object.assign(entry, { isUsed: true }));
  const startMs = Date.now();
  if (startMs >= entry.dueAtMs) {
    Object.assign(entry, { dueAtMs: Infinity, startMs });
    /** @param {Polled<Value>} result */
    const finish = (result) => {
      const pauseMs = Math.min(PAUSE_FACTOR * (Date.now() - startMs), PAUSE_MAX_MS);
      entry.result = result;
      entry.dueAtMs = Date.now() + (result.error ? INTERVAL_MS : Math.max(intervalMs, pauseMs));
      onChange();
    };
    load().then(
      (value) => finish({ value }),
      (error) => finish({ error }),
    );
  }
  return /** @type {Polled<Value>} */ (entry.result);
}

export const status = () => poll("status", async () => toStatus(await call("Cluster/Status", {})));

/** Whether the current request for the status takes so long that the last result is outdated. */
export function isStatusLate() {
  const entry = entries.get("status");
  return entry?.dueAtMs === Infinity && Date.now() - entry.startMs > LATE_MS;
}

/** Returns the usage by the name of the worker. It is empty while the usage is unknown. */
export function usage(worker = "") {
  const load = async () => itemsOf(await listPages("Workers/ListUsage", { worker }), "workers").map(toUsage);
  return new Map(poll(`usage ${worker}`, load).value?.map((of) => [of.worker, of]));
}

/** Returns all services, or those of one name with their servers. */
export function services(name = "") {
  const load = async () => itemsOf(await listPages("Allocator/ListServices", { name }), "services").map(toService);
  return poll(`services ${name}`, load);
}

/** Returns `undefined` while the services are unknown. */
export const troubledServices = () => services().value?.filter(({ isInTrouble }) => isInTrouble);

export const queue = () =>
  poll("queue", async () => itemsOf(await listPages("Queue/List", {}), "requests").map(toRequest));

export function quotas() {
  return poll("quotas", async () => {
    const pages = await listPages("Queue/ListQuotas", {});
    return { owners: itemsOf(pages, "owners").map(toOwner), defaults: pages[0].defaultQuota ?? {} };
  });
}

/**
 * Polls a method of the history. `convert` takes the items from its pages.
 * @template {"History/List" | "History/Sum"} Method
 * @template Items
 * @param {Method} method
 * @param {HistoryQuery} query
 * @param {(pages: wire.Methods[Method]["response"][]) => Items} convert
 */
function pollHistory(method, { spanMs, untilMs, ...filter }, convert) {
  /** @param {{ records?: unknown[], gaps?: wire.Gap[] }[]} pages */
  const isEnough = (pages) => pages.length >= PAGES_MAX || itemsOf(pages, "records").length >= RECORDS_MAX;
  const load = async () => {
    const endMs = untilMs ?? Date.now();
    const sinceMs = Math.max(endMs - spanMs, 0);
    const pages = await listPages(method, { filter: { ...filter, sinceMs, untilMs } }, isEnough);
    return { ...convert(pages), ...coverage(pages, sinceMs, endMs) };
  };
  return poll(JSON.stringify([method, spanMs, untilMs, filter]), load, HISTORY_INTERVAL_MS);
}

/**
 * Describes the period of a response, and the parts of it for which records may be missing.
 * @param {{ gaps?: wire.Gap[], nextPageToken?: string }[]} pages
 * @param {number} sinceMs
 * @param {number} untilMs
 */
function coverage(pages, sinceMs, untilMs) {
  // An allocation that ended in a gap is missing however early it began. So all time before its end is uncertain.
  const gaps = Object.groupBy(itemsOf(pages, "gaps"), ({ cause }) => (cause === "CLOCK" ? "clock" : "records"));
  const gapEnds = (gaps.records ?? []).map((gap) => Number(gap.untilMs ?? untilMs));
  const clockGap = gaps.clock && withNumbers(gaps.clock[0], "fromMs", "untilMs");
  const gapUntilMs = gapEnds.length > 0 ? Math.min(Math.max(...gapEnds), untilMs) : undefined;
  return { sinceMs, untilMs, gapUntilMs, clockGap, isCut: Boolean(pages.at(-1)?.nextPageToken) };
}

/** @param {HistoryQuery} query */
export const records = (query) =>
  pollHistory("History/List", query, (pages) => ({ records: itemsOf(pages, "records").map(toRecord) }));

/** @param {HistoryQuery} query */
export const sums = (query) =>
  pollHistory("History/Sum", query, (pages) => ({ sums: itemsOf(pages, "sums").map(toSum) }));

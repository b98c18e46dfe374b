// Data that no watch delivers: the status, the usage, the services, the queue and the history.
//
// A page calls these functions each time it is drawn, and gets `{ value }`, `{ error }`, or `{}` while the data loads.
// Data is loaded again as long as a page asks for it. An error replaces the value, so an old value never looks current.
//
// The watch is ahead of this data. For example, it reports a release at once, while the last usage does not yet show
// that the queue has reserved the GPU. So a result lists the vacancies that it has `missed`, and is loaded again soon.

import { call, itemsOf, listPages } from "./api.js";
import { toOwner, toRecord, toRequest, toService, toStatus, toSum, toUsage, withNumbers } from "./messages.js";

/** @import { HistoryRecord } from "./messages.js" */
/** @import * as wire from "./wire.js" */

/**
 * @template Value
 * @typedef {{ value?: Value, error?: Error, missed?: Vacancy[] }} Polled
 */

/**
 * GPUs and ports that have just lost their holder `name`, or have just been opened for allocations.
 * @typedef {{ worker: string, name?: string, gpus: number[], ports: number[] }} Vacancy
 */

/**
 * @typedef {object} Entry
 * @property {Polled<unknown>} result
 * @property {Vacancy[]} missed The vacancies since the start of the load of `result`.
 * @property {(vacancy: Vacancy) => boolean} dependsOn
 * @property {number} startMs The start of the last load.
 * @property {{ earliestMs: number, dueMs: number }} [next] The time of the next load. Absent during a load.
 * @property {boolean} isUsed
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
const PAUSE_MIN_MS = 500;
const PAUSE_MAX_MS = 20_000;
/** A query of the history ends after this number of records or pages. */
const RECORDS_MAX = 5000;
const PAGES_MAX = 20;

/** @type {Map<string, Entry>} */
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
 * Marks the data that a vacancy outdates.
 * @param {Vacancy} vacancy
 */
export function noteVacancy(vacancy) {
  for (const entry of entries.values()) if (entry.dependsOn(vacancy)) entry.missed.push(vacancy);
}

/**
 * @template Value
 * @param {string} key
 * @param {() => Promise<Value>} load
 * @param {Entry["dependsOn"]} dependsOn
 */
function poll(key, load, dependsOn = () => false, intervalMs = INTERVAL_MS) {
  const next = { earliestMs: 0, dueMs: 0 };
  /** @type {Entry} */
  const entry = entries.get(key) ?? { result: {}, missed: [], dependsOn, startMs: 0, next, isUsed: true };
  entries.set(key, Object.assign(entry, { isUsed: true }));
  const startMs = Date.now();
  if (entry.next && startMs >= (entry.missed.length > 0 ? entry.next.earliestMs : entry.next.dueMs)) {
    Object.assign(entry, { next: undefined, startMs });
    const covered = entry.missed.length;
    /** @param {Polled<Value>} result */
    const finish = (result) => {
      const endMs = Date.now();
      const pauseMs = Math.min(Math.max(PAUSE_FACTOR * (endMs - startMs), PAUSE_MIN_MS), PAUSE_MAX_MS);
      const dueMs = endMs + (result.error ? INTERVAL_MS : Math.max(intervalMs, pauseMs));
      entry.result = result;
      entry.missed = entry.missed.slice(covered);
      entry.next = { earliestMs: Math.min(endMs + pauseMs, dueMs), dueMs };
      onChange();
    };
    load().then(
      (value) => finish({ value }),
      (error) => finish({ error }),
    );
  }
  return /** @type {Polled<Value>} */ ({ ...entry.result, missed: entry.missed });
}

export const status = () => poll("status", async () => toStatus(await call("Cluster/Status", {})));

/** Whether the current request for the status takes so long that the last result is outdated. */
export function isStatusLate() {
  const entry = entries.get("status");
  return entry !== undefined && !entry.next && Date.now() - entry.startMs > LATE_MS;
}

/**
 * Returns the usage by the name of the worker. It is empty while the usage is unknown. `vacated` has the indexes of the
 * GPUs that have become vacant since.
 */
export function usage(worker = "") {
  const load = async () => itemsOf(await listPages("Workers/ListUsage", { worker }), "workers").map(toUsage);
  /** @param {Vacancy} vacancy */
  const dependsOn = (vacancy) => vacancy.gpus.length > 0 && (!worker || vacancy.worker === worker);
  const { value = [], missed = [] } = poll(`usage ${worker}`, load, dependsOn);
  const missedOn = Map.groupBy(missed, (vacancy) => vacancy.worker);
  /** @param {string} name */
  const vacated = (name) => missedOn.get(name)?.flatMap(({ gpus }) => gpus) ?? [];
  return new Map(value.map((of) => [of.worker, { ...of, vacated: vacated(of.worker) }]));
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
  /** @param {Vacancy} vacancy */
  const dependsOn = ({ name, worker, ports }) =>
    name !== undefined &&
    (!filter.name || filter.name === name) &&
    (!filter.worker || filter.worker === worker) &&
    (!filter.port || ports.includes(Number(filter.port)));
  return poll(JSON.stringify([method, spanMs, untilMs, filter]), load, dependsOn, HISTORY_INTERVAL_MS);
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

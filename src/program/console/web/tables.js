// The tables of allocations, waiting requests and records of the history.

import { dequeueButton, stopArrayButton } from "./actions.js";
import { h } from "./dom.js";
import {
  age,
  atMost,
  byName,
  count,
  exactTime,
  gib,
  gpuIndexes,
  heldFor,
  portNumbers,
  spans,
  timeUntil,
} from "./format.js";
import { ownerLabel, ownerName } from "./owners.js";
import { href } from "./route.js";
import { allocationLink, badge, recordHref, table, unhealthyAge, workerLink } from "./widgets.js";

/** @import { Child } from "./dom.js" */
/** @import { Allocation, HistoryRecord, Request } from "./messages.js" */
/** @import { Columns } from "./widgets.js" */

/** @typedef {Allocation & { ranks: Allocation[] }} AllocationRow */
/** @typedef {Request & { jobs?: number }} RequestRow */

/** @satisfies {Columns<Allocation | HistoryRecord>} */
const PLACE = {
  Owner: ({ owner }) => ownerLabel(owner),
  Worker: ({ worker }) => workerLink(worker),
  GPUs: (holder) => gpuIndexes(holder) || "–",
  Ports: (holder) => spans(portNumbers(holder)) || "–",
};

/**
 * Merges the ranks of each job or server on several machines into its lowest one, with all of them as `ranks`.
 * @template {Allocation} Held
 * @param {Held[]} allocations
 */
export function mergeRanks(allocations) {
  /** @type {Map<string, Held & { ranks: Held[] }>} */
  const rows = new Map();
  for (const held of allocations.toSorted((a, b) => (a.rank ?? 0) - (b.rank ?? 0))) {
    const key = held.job ? `${held.job} ${held.owner}` : held.name;
    const row = rows.get(key) ?? { ...held, ranks: [] };
    row.ranks.push(held);
    rows.set(key, row);
  }
  return [...rows.values()];
}

/** @type {(cell: (held: Allocation) => Child) => (row: AllocationRow) => Child} */
export const perRank = (cell) => (row) => row.ranks.map((held) => h("div", cell(held)));

/** @param {Allocation[]} allocations */
export function allocationsTable(allocations) {
  return table(mergeRanks(allocations).sort(byName), ({ name }) => name, {
    Name: (row) => [allocationLink(row), row.ranks.length > 1 && ` (${row.ranks.length} machines)`],
    State: ({ ranks }) => [[...new Set(ranks.map(({ state }) => state))].map(badge), ranks.map(unhealthyAge)],
    Owner: PLACE.Owner,
    Worker: perRank(PLACE.Worker),
    GPUs: perRank(PLACE.GPUs),
    Ports: perRank(PLACE.Ports),
    Address: perRank(({ address }) => address),
    Program: ({ program = "–" }) => program,
    Age: ({ grantedAtMs }) => age(grantedAtMs),
    "Time left": countdown(allocations, "endsAtMs"),
  });
}

/**
 * Returns a column with the time until a field of each item, or false if no item has that field.
 * @template {string} Field
 * @param {Partial<Record<Field, number>>[]} items
 * @param {Field} field
 * @returns {false | ((item: Partial<Record<Field, number>>) => string)}
 */
function countdown(items, field) {
  return items.some((item) => item[field]) && ((item) => (item[field] ? timeUntil(item[field]) : "–"));
}

/** @param {Request} request */
export function requested({ names, gpus, ports, cpus, memoryBytes }) {
  const parts = [
    gpus > 0 && count(gpus, "GPU"),
    ports > 0 && count(ports, "port"),
    cpus > 0 && count(cpus, "CPU"),
    memoryBytes > 0 && `${gib(memoryBytes)} GiB`,
  ].filter(Boolean);
  return parts.join(", ") + (names.length > 1 ? ` for ${names.length} instances` : "");
}

/**
 * Merges the requests of each array of `portwarden submit` into its first one, with their number as `jobs`.
 * @param {Request[]} requests
 */
export function mergeArrays(requests) {
  /** @type {Map<string, Request & { jobs: number }>} */
  const rows = new Map();
  for (const request of requests) {
    const { array } = request;
    const key = array ? `${array} ${request.lease}` : request.ticket;
    const row = rows.get(key) ?? { ...request, jobs: 0 };
    row.jobs += 1;
    rows.set(key, row);
  }
  return [...rows.values()];
}

/** @param {RequestRow} row */
const isArray = ({ jobs = 1 }) => jobs > 1;

/**
 * The search lists each job of an array.
 * @param {RequestRow} row
 */
const arrayLink = ({ array, jobs }) => h("a", { href: href("search", { q: `${array}-` }) }, `${array} (${jobs} jobs)`);

/** @param {RequestRow[]} requests */
export function requestsTable(requests) {
  return table(requests, ({ ticket }) => ticket, {
    Place: ({ position }) => position,
    Name: (row) => (isArray(row) ? arrayLink(row) : allocationLink(row)),
    Owner: ({ owner }) => ownerLabel(owner),
    Needs: requested,
    Priority: ({ priority, preemptible }) => [priority, preemptible && [" ", badge("preemptible")]],
    Waiting: ({ queuedAtMs }) => age(queuedAtMs),
    "Starts in": countdown(requests, "startsAtMs"),
    Reason: ({ reason = "unknown" }) => reason,
    Action: requests.some(dequeueButton) && ((row) => (isArray(row) ? stopArrayButton(row) : dequeueButton(row))),
  });
}

/**
 * The causes of `HistoryEnd` that are not clear by their name.
 * @type {Record<string, string>}
 */
const CAUSES = {
  forced: "released by force",
  conflict: "reclaimed after a port conflict",
  unconfirmed: "reclaimed without a confirmation",
  lease_ended: "its lease ended",
  gone: "its program was gone",
  namespace_ended: "its network namespace ended",
};

/**
 * Describes how an allocation has ended: "exit code 1", or "released by force by alice".
 * @param {NonNullable<HistoryRecord["end"]>} end
 */
export function ending({ cause, by, exitCode }) {
  if (exitCode !== undefined) return `exit code ${exitCode}`;
  const how = Object.hasOwn(CAUSES, cause) ? CAUSES[cause] : cause;
  return `${how}${by ? ` by ${ownerName(by)}` : ""}`;
}

/** @param {HistoryRecord[]} records */
export function recordsTable(records) {
  const newestFirst = records.toSorted((a, b) => b.grantedAtMs - a.grantedAtMs);
  return table(newestFirst, ({ name, uid, grantedAtMs }) => `${name} ${uid} ${grantedAtMs}`, {
    Name: (record) => h("a", { href: recordHref(record) }, record.name),
    ...PLACE,
    Granted: ({ grantedAtMs }) => exactTime(grantedAtMs),
    Ended: ({ end }) => (end ? atMost(end.isUpperBound, exactTime(end.atMs)) : "–"),
    Held: ({ grantedAtMs, end }) => (end ? heldFor(grantedAtMs, end.atMs, end.isUpperBound) : age(grantedAtMs)),
    Outcome: ({ end }) => (end ? h("span", { class: end.exitCode && "flag bad" }, ending(end)) : "still held"),
  });
}

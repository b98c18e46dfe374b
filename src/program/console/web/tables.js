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

const PLACE = {
  Owner: ({ owner }) => ownerLabel(owner),
  Worker: ({ worker }) => workerLink(worker),
  GPUs: (holder) => gpuIndexes(holder) || "–",
  Ports: (holder) => spans(portNumbers(holder)) || "–",
};

/** Merges the ranks of each job with `--nodes` into its lowest one, with all of them as `ranks`. */
export function mergeRanks(allocations) {
  const rows = new Map();
  for (const held of allocations.toSorted((a, b) => (a.rank ?? 0) - (b.rank ?? 0))) {
    const key = held.job ? `${held.job} ${held.owner}` : held.name;
    if (!rows.has(key)) rows.set(key, { ...held, ranks: [] });
    rows.get(key).ranks.push(held);
  }
  return [...rows.values()];
}

export function allocationsTable(allocations) {
  const perRank = (cell) => (row) => row.ranks.map((held) => h("div", cell(held)));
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

/** Returns a column with the time until a field of each item, or false if no item has that field. */
function countdown(items, field) {
  return items.some((item) => item[field]) && ((item) => (item[field] ? timeUntil(item[field]) : "–"));
}

export function requested({ names, gpus, ports, cpus, memoryBytes }) {
  const parts = [
    gpus > 0 && count(gpus, "GPU"),
    ports > 0 && count(ports, "port"),
    cpus > 0 && count(cpus, "CPU"),
    memoryBytes > 0 && `${gib(memoryBytes)} GiB`,
  ].filter(Boolean);
  return parts.join(", ") + (names.length > 1 ? ` for ${names.length} instances` : "");
}

/** Merges the requests of each array of `portwarden submit` into its first one, with their number as `jobs`. */
export function mergeArrays(requests) {
  const rows = new Map();
  for (const request of requests) {
    const { array } = request;
    const key = array ? `${array} ${request.lease}` : request.ticket;
    if (!rows.has(key)) rows.set(key, { ...request, jobs: 0 });
    rows.get(key).jobs += 1;
  }
  return [...rows.values()];
}

/** The search lists each job of an array. */
const arrayLink = ({ array, jobs }) => h("a", { href: href("search", { q: `${array}-` }) }, `${array} (${jobs} jobs)`);

export function requestsTable(requests) {
  return table(requests, ({ ticket }) => ticket, {
    Place: ({ position }) => position,
    Name: (row) => (row.jobs > 1 ? arrayLink(row) : allocationLink(row)),
    Owner: PLACE.Owner,
    Needs: requested,
    Priority: ({ priority, preemptible }) => [priority, preemptible && [" ", badge("preemptible")]],
    Waiting: ({ queuedAtMs }) => age(queuedAtMs),
    "Starts in": countdown(requests, "startsAtMs"),
    Reason: ({ reason = "unknown" }) => reason,
    Action: requests.some(dequeueButton) && ((row) => (row.jobs > 1 ? stopArrayButton(row) : dequeueButton(row))),
  });
}

/** The causes of `HistoryEnd` that are not clear by their name. */
const CAUSES = {
  forced: "released by force",
  conflict: "reclaimed after a port conflict",
  unconfirmed: "reclaimed without a confirmation",
  lease_ended: "its lease ended",
  gone: "its program was gone",
  namespace_ended: "its network namespace ended",
};

/** Describes how an allocation has ended: "exit code 1", or "released by force by alice". */
export function ending({ cause, by, exitCode }) {
  if (exitCode !== undefined) return `exit code ${exitCode}`;
  const how = Object.hasOwn(CAUSES, cause) ? CAUSES[cause] : cause;
  return `${how}${by ? ` by ${ownerName(by)}` : ""}`;
}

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

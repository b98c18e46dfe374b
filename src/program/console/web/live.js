// A copy of the workers and allocations, which a watch keeps current.
//
// The gateway moves the watch to another node if one fails. After any error that reaches the page, the copy is listed
// again. It stays on the screen meanwhile, and `connection` marks it as outdated.

import { call, itemsOf, listPages, toError, watch } from "./api.js";
import { portNumbers } from "./format.js";
import { toAllocation, toWorker } from "./messages.js";
import { hueOf } from "./owners.js";
import { noteVacancy } from "./poll.js";

/** @import { Allocation, Worker } from "./messages.js" */
/** @import * as wire from "./wire.js" */

const RETRY_DELAY_MS = 1000;
/** A node sends a progress message at least every 5 s while it reaches the leader. */
const STALE_TIMEOUT_MS = 8000;
const REREAD_INTERVAL_MS = 250;

/** The keys of the workers and allocations are their names. */
export const live = {
  /** @type {Map<string, Worker & { revision: number }>} */
  workers: new Map(),
  /** @type {Map<string, Allocation>} */
  allocations: new Map(),
  /** The time at which the copy was last known to be current. 0: there is no copy yet. */
  currentAtMs: 0,
  /** The last failure, until the copy is current again. */
  error: /** @type {Error | undefined} */ (undefined),
};

/**
 * The names of workers whose closing ports may have changed. Releases and grants have no event for their worker.
 * @type {Set<string>}
 */
const outdated = new Set();

let startedAtMs = 0;

/** Returns "Live" if the copy is current, "Connecting" shortly after the start of `follow`, and else "Offline". */
export function connection() {
  /** @param {number} ms */
  const isRecent = (ms) => !live.error && Date.now() - ms <= STALE_TIMEOUT_MS;
  if (isRecent(live.currentAtMs)) return "Live";
  return isRecent(startedAtMs) ? "Connecting" : "Offline";
}

/** Returns the allocations of each worker, by its name. */
export const allocationsByWorker = () => Map.groupBy(live.allocations.values(), ({ worker }) => worker);

/** @param {number} ms */
const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

/**
 * Maintains the copy until `stopped`, and calls `onChange` after each change.
 * @param {AbortSignal} stopped
 * @param {() => void} onChange
 */
export async function follow(stopped, onChange) {
  startedAtMs = Date.now();
  rereadWorkers(stopped);
  while (!stopped.aborted) {
    try {
      await listAndWatch(stopped, onChange);
    } catch (error) {
      if (stopped.aborted) return;
      live.error = toError(error);
      onChange();
    }
    await sleep(RETRY_DELAY_MS);
  }
}

/**
 * @param {AbortSignal} stopped
 * @param {() => void} onChange
 */
async function listAndWatch(stopped, onChange) {
  const [workers, allocations] = await Promise.all([listPages("Workers/List", {}), listPages("Allocator/List", {})]);
  stopped.throwIfAborted();
  const [workersAt, allocationsAt] = [workers, allocations].map(([page]) => Number(page.revision ?? 0));
  live.workers = new Map();
  itemsOf(workers, "workers").forEach((worker) => storeWorker(worker, workersAt));
  live.allocations = new Map(itemsOf(allocations, "allocations").map((json) => [json.name, toAllocation(json)]));
  // In this order, the owners have the same colours in every tab.
  [...new Set([...live.allocations.values()].map(({ owner }) => owner))].sort().forEach(hueOf);
  const setCurrent = () => {
    Object.assign(live, { currentAtMs: Date.now(), error: undefined });
    onChange();
  };
  setCurrent();
  for await (const { events = [] } of watch(Math.min(workersAt, allocationsAt) + 1, stopped)) {
    for (const { kind, revision, worker, allocation } of events) {
      if (worker && Number(revision) > workersAt) applyToWorker(kind, worker, Number(revision));
      if (allocation) applyToAllocation(kind, allocation, Number(revision) > allocationsAt);
    }
    setCurrent();
  }
}

/**
 * @param {wire.WatchEvent["kind"]} kind
 * @param {wire.Worker} worker
 * @param {number} revision
 */
function applyToWorker(kind, worker, revision) {
  if (kind === "WORKER_REMOVED") return void live.workers.delete(worker.name);
  const before = openGpus(live.workers.get(worker.name));
  storeWorker(worker, revision);
  const opened = openGpus(live.workers.get(worker.name)).difference(before);
  noteVacancy({ worker: worker.name, gpus: [...opened], ports: [] });
}

/**
 * Returns the indexes of the GPUs that accept allocations.
 * @param {Worker} [worker]
 */
function openGpus(worker) {
  const open = worker?.phase === "READY" ? worker.gpus.filter(({ quarantine }) => !quarantine) : [];
  return new Set(open.map(({ index }) => index));
}

/**
 * @param {wire.WatchEvent["kind"]} kind
 * @param {wire.Allocation} allocation
 * @param {boolean} isNew
 */
function applyToAllocation(kind, allocation, isNew) {
  const hasEnded = allocation.state === "ENDED";
  const worker = live.workers.get(allocation.worker);
  const mayTakeKeptPort = kind === "ALLOCATED" && worker?.ranges.some(({ closingCount }) => closingCount > 0);
  if ((hasEnded && worker?.hasAgent) || mayTakeKeptPort) outdated.add(allocation.worker);
  if (!isNew) return;

  const before = live.allocations.get(allocation.name);
  if (before && (hasEnded || kind === "SWAPPED")) {
    const gpus = before.gpus.map(({ index }) => index);
    noteVacancy({ worker: before.worker, name: before.name, gpus, ports: portNumbers(before) });
  }
  if (hasEnded) live.allocations.delete(allocation.name);
  else live.allocations.set(allocation.name, toAllocation(allocation));
}

/**
 * Stores a worker as it was at a revision, unless the copy has a newer state of it.
 * @param {wire.Worker} json
 * @param {number} revision
 */
function storeWorker(json, revision) {
  if (revision < (live.workers.get(json.name)?.revision ?? 0)) return;
  live.workers.set(json.name, { ...toWorker(json), revision });
}

/**
 * Reads one outdated worker at a time, so that a busy cluster gets few additional requests.
 * @param {AbortSignal} stopped
 */
async function rereadWorkers(stopped) {
  while (!stopped.aborted) {
    await sleep(REREAD_INTERVAL_MS);
    const [name] = outdated;
    if (!outdated.delete(name) || !live.workers.has(name)) continue;
    const response = await call("Workers/Get", { name }).catch(() => void outdated.add(name));
    if (response && live.workers.has(name)) storeWorker(response.worker, Number(response.revision));
  }
}

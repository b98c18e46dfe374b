// Converts the JSON of the gateway for the pages. That JSON omits empty fields, and has 64-bit numbers as strings.
//
// Times and sizes become numbers here. Tokens and tickets stay strings, because they are only sent back.

/** @import * as wire from "./wire.js" */

/** @typedef {ReturnType<typeof toAllocation>} Allocation */
/** @typedef {ReturnType<typeof toWorker>} Worker */
/** @typedef {ReturnType<typeof toStatus>} Status */
/** @typedef {ReturnType<typeof toUsage>} Usage */
/** @typedef {ReturnType<typeof toRequest>} Request */
/** @typedef {ReturnType<typeof toService>} Service */
/** @typedef {ReturnType<typeof toRecord>} HistoryRecord */
/** @typedef {ReturnType<typeof toOwner>} Owner */
/** @typedef {ReturnType<typeof toSum>} Sum */

/**
 * Returns a copy of a message in which these fields are numbers.
 * @template {object} Message
 * @template {keyof Message} Field
 * @param {Message} message
 * @param {...Field} fields
 * @returns {Omit<Message, Field> & Record<Field, number>}
 */
export function withNumbers(message, ...fields) {
  const numbers = Object.fromEntries(fields.map((field) => [field, Number(message[field] ?? 0)]));
  return { ...message, .../** @type {Record<Field, number>} */ (numbers) };
}

/**
 * @template {object} Message
 * @template {keyof Message} Field
 * @param {Message[] | undefined} messages
 * @param {...Field} fields
 */
const each = (messages, ...fields) => (messages ?? []).map((message) => withNumbers(message, ...fields));
/** @param {Record<string, string>} [map] */
const labels = (map) =>
  Object.entries(map ?? {})
    .map(([key, value]) => `${key}=${value}`)
    .sort();

/**
 * Converts an optional duration that has just arrived to a Unix time.
 * @param {string} [ms]
 */
const fromNow = (ms) => (ms === undefined ? undefined : Date.now() + Number(ms));

/**
 * The ranks of a job with `--nodes` have a label, and the names `train`, `train.rank1` and so on (src/worker/run/ranks.rs).
 * Those of a server have a field with its name.
 * @param {wire.Allocation} json
 */
function jobAndRank({ name, labels, rank: ofServer }) {
  if (ofServer) return { job: ofServer.server, rank: ofServer.number ?? 0 };
  const rank = Number(labels?.["portwarden/rank"]);
  const suffix = `.rank${rank}`;
  if (rank === 0) return { job: name, rank };
  return rank > 0 && name.endsWith(suffix) ? { job: name.slice(0, -suffix.length), rank } : { rank: undefined };
}

/**
 * Converts the fields that an allocation shares with its record in the history.
 * @param {wire.Allocation | wire.HistoryRecord} json
 */
function sharedFields(json) {
  return {
    owner: json.owner ?? "",
    gpus: each(json.gpus, "index", "memoryBytes"),
    labels: labels(json.labels),
    stop: json.stop && withNumbers(json.stop, "atMs"),
  };
}

/** @param {wire.Allocation} json */
export function toAllocation(json) {
  return {
    ...withNumbers(json, "grantedAtMs", "changedAtMs", "memoryBytes", "timeMs", "cpus"),
    ...jobAndRank(json),
    ...sharedFields(json),
    array: json.holder?.job?.array,
    service: json.labels?.["portwarden/service"],
    ports: json.ports ?? [],
    unhealthy: json.unhealthy && withNumbers(json.unhealthy, "atMs"),
    endsAtMs: fromNow(json.remainingMs),
  };
}

/**
 * The holders in a `Worker` are left out, because no event updates them. The pages take them from the allocations.
 * @param {wire.Worker} json
 */
export function toWorker({ name, phase, phaseBefore, spec, gpus, ranges }) {
  const uses = each(gpus, "index", "memoryBytes");
  return {
    name,
    phase,
    phaseBefore,
    address: spec.address,
    hasAgent: Boolean(spec.identity),
    labels: labels(spec.labels),
    reserved: spec.reserved ?? [],
    links: each(spec.gpuLinks, "a", "b").filter(({ link }) => link.startsWith("NV")),
    gpus: each(spec.gpus, "index", "memoryBytes").map((gpu, at) => ({
      ...gpu,
      model: gpu.model ?? "GPU",
      grantableBytes: uses[at].memoryBytes,
      quarantine: uses[at].quarantine,
      foreignUse: Boolean(uses[at].foreignUse),
    })),
    ranges: each(ranges, "quarantinedCount", "closingCount", "reserved").map((range) => ({
      ...range,
      quarantined: range.quarantined ?? [],
      closing: range.closing ?? [],
    })),
  };
}

/** @param {wire.Status} json */
export function toStatus(json) {
  const problems = json.problemDetails ?? [];
  return { ...json, members: (json.members ?? []).map(toMember), problems, notes: json.notes ?? [] };
}

/** @param {wire.Member} json */
const toMember = (json) => ({ ...json, isVoter: json.role === "voter", isReachable: json.state !== "unreachable" });

/** @param {wire.Usage} json */
export function toUsage(json) {
  const gpus = each(json.gpus, "index", "usedBytes", "idleMs");
  /** @param {(typeof gpus)[number]} gpu */
  const withLists = (gpu) => ({
    ...gpu,
    holders: each(gpu.holders, "usedBytes"),
    foreign: each(gpu.foreign, "pid").filter(({ graphicsOnly, resident }) => !graphicsOnly && !resident),
  });
  return { ...json, gpus: gpus.map(withLists) };
}

/** @param {wire.Request} json */
export function toRequest(json) {
  const request = withNumbers(
    json,
    "position",
    "priority",
    "queuedAtMs",
    "gpus",
    "ports",
    "cpus",
    "memoryBytes",
    "timeMs",
  );
  return {
    ...request,
    name: json.names[0],
    labels: labels(json.labels),
    owner: json.owner ?? "",
    array: json.holder?.job?.array,
    startsAtMs: fromNow(json.startsInMs),
  };
}

/** @param {wire.Service} json */
export function toService(json) {
  return {
    ...withNumbers(json, "ready", "activeRanks", "workers", "lastCallMs", "restarts"),
    owner: json.owner ?? "",
    obstacles: json.obstacles ?? [],
    servers: (json.servers ?? []).map((held) => ({
      ...toAllocation(held),
      version: held.labels?.["portwarden/version"],
    })),
    isInTrouble: ["DEGRADED", "STUCK", "ABANDONED"].includes(json.state),
  };
}

/** @param {wire.HistoryRecord} json */
export function toRecord(json) {
  return {
    ...withNumbers(json, "requestedAtMs", "grantedAtMs"),
    ...sharedFields(json),
    ports: each(json.ports, "count", "fromMs", "untilMs"),
    end: json.end && withNumbers(json.end, "atMs"),
  };
}

/** @param {wire.Owner} json */
export function toOwner(json) {
  const amounts = withNumbers(json, "gpus", "gpuMemoryBytes", "ports", "cpus", "memoryBytes", "waiting");
  return { ...amounts, owner: json.owner ?? "" };
}

/** @param {wire.Sum} json */
export function toSum(json) {
  return { ...withNumbers(json, "allocations", "gpuMs", "grants", "waitMs", "longestWaitMs"), group: json.group ?? "" };
}

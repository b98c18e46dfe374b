// The state of each GPU, and the two ways to draw it: a row with bars, and a square on the map.

import { h } from "./dom.js";
import { age, byName, distinctEnds, duration, gib, percent, spans, sum, timeUntil } from "./format.js";
import { ownerName, ownerStyle } from "./owners.js";
import { href } from "./route.js";
import { shortened } from "./widgets.js";

/** @import { Allocation, Usage, Worker } from "./messages.js" */

/** @typedef {ReturnType<typeof gpusOf>[number]} Gpu */

/** The bar of a smaller share of a GPU is too narrow for a whole name. */
const NARROW_FRACTION = 0.4;

/**
 * Joins the GPUs of a worker with their holders and their usage. `usage` is absent where it is unknown.
 *
 * The `state` is "quarantined", "held", "free", "reserved" for a waiting request, or "unavailable" if the worker accepts
 * no allocations or a foreign process uses the GPU. Only the usage has the reservations, so a vacant GPU is "unknown"
 * until the usage is newer than its vacancy.
 * @param {Worker} worker
 * @param {Allocation[]} allocations
 * @param {Usage & { vacated: number[] }} [workerUsage]
 */
export function gpusOf(worker, allocations, workerUsage) {
  const shares = allocations.flatMap((allocation) => allocation.gpus.map((share) => ({ ...share, allocation })));
  const holdersOf = Map.groupBy(
    shares.sort((a, b) => byName(a.allocation, b.allocation)),
    ({ index }) => index,
  );
  return worker.gpus.map((gpu) => {
    const usage = worker.phase === "LOST" ? undefined : workerUsage?.gpus.find(({ index }) => index === gpu.index);
    const holders = (holdersOf.get(gpu.index) ?? []).map(({ allocation, memoryBytes, exclusive }) => ({
      allocation,
      grantedBytes: memoryBytes,
      fraction: exclusive ? 1 : memoryBytes / gpu.grantableBytes,
      usedBytes: usage?.holders.find(({ name }) => name === allocation.name)?.usedBytes,
    }));
    const reservedFor = workerUsage?.reservedFor?.[gpu.index];
    const unreserved = workerUsage && !workerUsage.vacated.includes(gpu.index) ? "free" : "unknown";
    const unheld = reservedFor ? "reserved" : gpu.foreignUse ? "unavailable" : unreserved;
    const vacant = worker.phase === "READY" ? unheld : "unavailable";
    const state = gpu.quarantine ? "quarantined" : holders.length > 0 ? "held" : vacant;
    return { ...gpu, holders, usage, state, reservedFor, grantedBytes: sum(holders, (holder) => holder.grantedBytes) };
  });
}

/**
 * Returns the groups of GPU indexes that NVLink connects, directly or through other GPUs.
 * @param {Worker} worker
 */
export function linkGroups({ links }) {
  /** @type {Map<number, Set<number>>} */
  const groupOf = new Map();
  for (const { a, b } of links) {
    const joined = new Set([a, b].flatMap((index) => [...(groupOf.get(index) ?? [index])]));
    joined.forEach((index) => groupOf.set(index, joined));
  }
  return [...new Set(groupOf.values())];
}

/**
 * Summarizes the models: "8 × H100 80GB".
 * @param {Worker} worker
 */
export function models({ gpus }) {
  return [...Map.groupBy(gpus, ({ model }) => model)].map(([model, all]) => `${all.length} × ${model}`).join(", ");
}

/**
 * Shows one row for each GPU. The grants of owners other than `owner` are faded, unless it is empty.
 * @param {Worker} worker
 * @param {Gpu[]} gpus
 * @param {string} [owner]
 */
export function gpuRows(worker, gpus, owner) {
  if (gpus.length === 0) return;
  const groups = linkGroups(worker);
  const ends = distinctEnds(gpus.flatMap(({ holders }) => holders.map(({ allocation }) => shortName(allocation))));
  const head = h("div.gpu.head", h("span", "GPU"), h("span"), h("span", "used / granted"), h("span", "busy"));
  /** @param {Gpu} gpu */
  const row = (gpu) =>
    h(
      "div.gpu",
      { key: gpu.index },
      index(
        gpu,
        groups.find((group) => group.has(gpu.index)),
      ),
      h("div.bars", grantBar(gpu, owner, ends), usageBar(gpu)),
      memory(gpu),
      activity(gpu),
      foreignProcesses(gpu),
    );
  return h("div.gpus", head, gpus.map(row));
}

/**
 * A bracket joins the indexes of neighbours in a group.
 * @param {Gpu} gpu
 * @param {Set<number>} [group]
 */
function index({ index }, group) {
  if (!group) return h("span.index", index);
  const ends = `${group.has(index - 1) ? "" : "first"} ${group.has(index + 1) ? "" : "last"}`;
  return h("span.index.linked", { class: ends, title: `NVLink connects GPUs ${spans([...group])}` }, index);
}

/**
 * Leaves out the user, whom the colour shows. The server "erin/llm-3fa9c1-2.1b7" becomes its service and slot: "llm 2".
 * Its rank 1 becomes "llm 2.rank1".
 * @param {Allocation} allocation
 */
function shortName({ name, service, slot }) {
  return (service && slot ? `${service} ${slot.split("-").at(-1)}` : name).replace(/^[^/]*\/(?=.)/, "");
}

/**
 * @param {Gpu} gpu
 * @param {string | undefined} owner
 * @param {Map<string, string>} ends
 */
function grantBar({ state, holders, quarantine, reservedFor, foreignUse }, owner, ends) {
  /** @param {Gpu["holders"][number]} holder */
  const grant = ({ allocation, fraction, grantedBytes, usedBytes }) => {
    const { name, program = "unknown program", grantedAtMs, endsAtMs } = allocation;
    const left = endsAtMs ? `, ${timeUntil(endsAtMs)} left` : "";
    const used = usedBytes === undefined ? "usage unknown" : `${gib(usedBytes)} GiB used`;
    const short = shortName(allocation);
    const isNarrow = fraction < NARROW_FRACTION;
    return h(
      isNarrow ? "a.grant.owned.narrow" : "a.grant.owned",
      {
        key: name,
        class: owner && owner !== allocation.owner && "faded",
        href: href("allocation", { name }),
        "aria-label": isNarrow && (allocation.service ? `${short} (${name})` : name),
        title: `${name} of ${ownerName(allocation.owner)}: ${program} for ${age(grantedAtMs)}${left}, ${gib(grantedBytes)} GiB granted, ${used}`,
        style: { ...ownerStyle(allocation.owner), width: percent(fraction, 1) },
      },
      isNarrow ? h("b", shortened(short, ends.get(short))) : [h("b", name), " ", ownerName(allocation.owner) + left],
    );
  };
  /** @type {Record<string, string>} */
  const texts = {
    quarantined: `quarantined: ${quarantine?.reason ?? "no reason"}`,
    unknown: "?",
    reserved: `reserved for ${reservedFor}`,
    unavailable: foreignUse ? "in foreign use: granted last" : "unavailable",
  };
  const text = texts[state] ?? state;
  return h(
    "div.grants",
    { class: state },
    holders.length > 0 ? holders.map(grant) : h("span.vacant", { title: text }, text),
  );
}

/**
 * Memory that no known holder uses is grey.
 * @param {Gpu} gpu
 */
function usageBar({ usage, holders, memoryBytes, grantableBytes }) {
  if (!usage) return h("div.used.unknown");
  /** @param {number} bytes */
  const width = (bytes) => percent(bytes, Math.max(memoryBytes, grantableBytes));
  const known = holders.filter(({ usedBytes = 0 }) => usedBytes > 0);
  const rest = Math.max(usage.usedBytes - sum(known, ({ usedBytes = 0 }) => usedBytes), 0);
  /** @param {Gpu["holders"][number]} holder */
  const part = ({ allocation, usedBytes = 0 }) =>
    h("i.owned", { style: { ...ownerStyle(allocation.owner), width: width(usedBytes) } });
  return h("div.used", known.map(part), h("i", { style: { width: width(rest) } }));
}

/** @param {Gpu} gpu */
function memory({ usage, holders, grantedBytes }) {
  const used = usage ? gib(usage.usedBytes) : "?";
  const text = holders.length > 0 ? `${used} / ${gib(grantedBytes)} GiB` : used === "0" ? "–" : `${used} / 0 GiB`;
  return usage?.overused
    ? h("span.flag.bad", { title: "Uses more memory than was granted" }, `▲ ${text}`)
    : h("span", text);
}

/** @param {Gpu} gpu */
function activity({ usage, holders, quarantine }) {
  if (quarantine && holders.length > 0) return h("span.flag.bad", { title: quarantine.reason }, "quarantined");
  if (usage?.idle) return h("span.flag.warning", { title: "Held, but not used" }, `idle ${duration(usage.idleMs)}`);
  return h("span", usage?.utilizationPercent === undefined ? "?" : `${usage.utilizationPercent} %`);
}

/**
 * Names the processes that compute on the GPU without an allocation.
 * @param {Gpu} gpu
 */
function foreignProcesses({ usage }) {
  if (!usage?.foreign.length) return;
  /** @param {(typeof usage.foreign)[number]} process */
  const text = ({ pid, user, program }) => (user ? `${program} of ${ownerName(user)} (pid ${pid})` : `pid ${pid}`);
  return h("div.foreign.flag.warning", `foreign: ${usage.foreign.map(text).join(", ")}`);
}

/**
 * Shows a GPU as a square in the colour of `owner` if it is a holder, and else of its first holder.
 * @param {Gpu} gpu
 * @param {string} owner
 */
export function gpuSquare({ state, holders, usage }, owner) {
  if (state !== "held") return h("i", { class: state });
  const own = holders.find(({ allocation }) => allocation.owner === owner);
  const classes = `owned ${usage?.idle ? "idle" : ""} ${owner && !own ? "faded" : ""}`;
  return h("i", { class: classes, style: ownerStyle((own ?? holders[0]).allocation.owner) });
}

// Draws each port range of a worker as a strip.

import { h } from "./dom.js";
import { number, percent } from "./format.js";
import { ownerStyle } from "./owners.js";

/** @import { Allocation, Worker } from "./messages.js" */

/** A strip has at most this number of cells. In a larger range, a cell stands for several ports. */
const CELLS_MAX = 128;

/** @typedef {Worker["ranges"][number]} Range */
/** @typedef {{ number: number, state: string, owner?: string }} Port */

/**
 * @param {Range} range
 * @param {Allocation[]} allocations
 */
const heldIn = (range, allocations) =>
  allocations.flatMap(({ ports, owner }) =>
    ports.filter((port) => port.range === range.name).map(({ number }) => ({ number, owner })),
  );

/**
 * Counts the ports of a range by their state.
 * @param {Range} range
 * @param {Allocation[]} allocations
 */
export function portCounts(range, allocations) {
  const { managed, quarantinedCount: quarantined, closingCount: closing, reserved } = range;
  const held = heldIn(range, allocations).length;
  return { free: Math.max(managed - held - quarantined - closing - reserved, 0), held, closing, quarantined, reserved };
}

/**
 * @param {Worker} worker
 * @param {Allocation[]} allocations
 */
export function portStrips(worker, allocations) {
  return worker.ranges.map((range) => {
    const { free, ...taken } = portCounts(range, allocations);
    const counts = [
      /** @type {const} */ ([worker.phase === "READY" ? "free" : "unavailable", free]),
      ...Object.entries(taken).filter(([, count]) => count > 0),
    ];
    const summary = counts.map(([state, count]) => `${number(count)} ${state}`).join(" · ");
    const caption = h("div.caption", h("span", `${range.name} ${range.first}–${range.last}`), h("span", summary));
    return h("div.range", { key: range.name }, caption, strip(range, worker, allocations));
  });
}

/**
 * If the ports of a cell have different states, it shows the rarest one.
 * @param {Range} range
 * @param {Worker} worker
 * @param {Allocation[]} allocations
 */
function strip(range, worker, allocations) {
  const size = Math.min(range.managed, CELLS_MAX);
  const ports = [
    ...worker.reserved
      .filter((number) => number >= range.first && number <= range.last)
      .map((number) => ({ number, state: "reserved" })),
    ...heldIn(range, allocations).map((port) => ({ ...port, state: "held" })),
    ...range.closing.map((number) => ({ number, state: "closing" })),
    ...range.quarantined.map(({ number }) => ({ number, state: "quarantined" })),
  ];
  const cells = new Map(ports.map((port) => [Math.floor(((port.number - range.first) * size) / range.managed), port]));
  /** @param {[number, Port]} entry */
  const cell = ([at, { number, state, owner = "" }]) =>
    h("i", {
      class: state === "held" ? "owned" : state,
      title: `${number} is ${state}`,
      style: { left: percent(at, size), ...(state === "held" && ownerStyle(owner)) },
    });
  return h("div.strip", { style: { "--cell": percent(1, size) } }, [...cells].map(cell));
}

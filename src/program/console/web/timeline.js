// Draws periods of the history as bars on a common time axis.

import { h } from "./dom.js";
import { clock, day, DAY_MS, heldFor, HOUR_MS, MINUTE_MS, percent, time } from "./format.js";
import { ownerName, ownerStyle } from "./owners.js";
import { recordHref, workerLink } from "./widgets.js";

/** @import { HistoryRecord } from "./messages.js" */

/** @typedef {{ record: HistoryRecord, fromMs: number, untilMs?: number }} Bar */
/** @typedef {{ title?: string | number, bars: Bar[] }} Row */
/** @typedef {{ sinceMs: number, untilMs: number, unknownUntilMs?: number }} Period */

const TICKS_MAX = 8;
const TICK_STEPS_MS = [10 * MINUTE_MS, HOUR_MS, 3 * HOUR_MS, DAY_MS, 5 * DAY_MS, 15 * DAY_MS];
/** Bars that overlap get lanes of their own, up to this number. */
const LANES_MAX = 8;
/** A bar that is shorter than this part of the period has no room for its name. */
const NAMED_FRACTION = 0.04;

/**
 * Shows the rows of each worker.
 *
 * The time before `period.unknownUntilMs` is hatched, because an empty row does not mean "nobody" there. The bars are
 * hidden from the keyboard and from screen readers, for which the page has the same records in a table.
 * @param {{ name: string, rows: Row[] }[]} workers
 * @param {Period} period
 */
export function timeline(workers, period) {
  const { sinceMs, untilMs, unknownUntilMs = sinceMs } = period;
  /** @param {number} ms */
  const width = (ms) => percent(ms, untilMs - sinceMs);
  /** @param {Bar} bar */
  const bar = ({ record, fromMs, untilMs: endMs }) => {
    // After a step of the clock, the end can be earlier than the start.
    const ends = [fromMs, endMs ?? untilMs];
    const [from, until] = [Math.max(Math.min(...ends), sinceMs), Math.min(Math.max(...ends), untilMs)];
    const end = endMs ? `for ${heldFor(fromMs, endMs, record.end?.isUpperBound)}` : "on";
    return h(
      "a.bar.owned",
      {
        href: recordHref(record),
        tabindex: -1,
        title: `${record.name} of ${ownerName(record.owner)}, from ${time(fromMs)} ${end}`,
        style: { ...ownerStyle(record.owner), "--from": width(from - sinceMs), width: width(until - from) },
      },
      until - from > NAMED_FRACTION * (untilMs - sinceMs) && record.name,
    );
  };
  /** @param {Row} row */
  const row = ({ title, bars }) =>
    h(
      "div.row",
      h("span", title),
      h(
        "div.track",
        { "aria-hidden": "true" },
        lanes(bars).map((lane) => h("div.lane", lane.map(bar))),
      ),
    );
  /** @param {number} ms */
  const tick = (ms) => h("span", { style: { left: width(ms - sinceMs) } }, clock(ms) === "00:00" ? day(ms) : clock(ms));
  return h(
    "div.timeline",
    { style: { "--unknown": width(unknownUntilMs - sinceMs) } },
    h("div.row", h("span"), h("div.axis", { "aria-hidden": "true" }, ticks(period).map(tick))),
    workers.map(({ name, rows }) => h("div.group", { key: name }, h("h3", workerLink(name)), rows.map(row))),
  );
}

/** @param {Bar[]} bars */
function lanes(bars) {
  /** @type {Bar[][]} */
  const lanes = [[]];
  for (const bar of bars.toSorted((a, b) => a.fromMs - b.fromMs)) {
    const lane = lanes.find((lane) => lane.length === 0 || (lane.at(-1)?.untilMs ?? Infinity) <= bar.fromMs);
    if (lane || lanes.length === LANES_MAX) (lane ?? lanes[LANES_MAX - 1]).push(bar);
    else lanes.push([bar]);
  }
  return lanes;
}

/**
 * Returns round times of the browser's time zone.
 * @param {Period} period
 */
function ticks({ sinceMs, untilMs }) {
  const stepMs = TICK_STEPS_MS.find((ms) => (untilMs - sinceMs) / ms <= TICKS_MAX) ?? Math.max(...TICK_STEPS_MS);
  const offsetMs = new Date(untilMs).getTimezoneOffset() * MINUTE_MS;
  const firstMs = Math.ceil((sinceMs - offsetMs) / stepMs) * stepMs + offsetMs;
  return Array.from({ length: TICKS_MAX }, (_, at) => firstMs + at * stepMs).filter((ms) => ms < untilMs);
}

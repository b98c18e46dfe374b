// Who held which GPU or port in a period, and how much each owner has used.

import { h } from "../dom.js";
import { atMost, compare, DAY_MS, duration, HOUR_MS, number, occurrences, percent, sum, time } from "../format.js";
import { live } from "../live.js";
import { ownerLabel, ownerName, ownerStyle } from "../owners.js";
import { records, sums } from "../poll.js";
import { hrefWith } from "../route.js";
import { recordsTable } from "../tables.js";
import { timeline } from "../timeline.js";
import {
  choiceFilter,
  empty,
  filters,
  gapNotice,
  heading,
  limited,
  loaded,
  notice,
  section,
  table,
  textFilter,
} from "../widgets.js";

/** @import { Child, Props } from "../dom.js" */
/** @import { HistoryRecord, Sum } from "../messages.js" */
/** @import { HistoryQuery, Records } from "../poll.js" */
/** @import { Params } from "../route.js" */
/** @import { Row } from "../timeline.js" */

const WORKERS_SHOWN = 12;

/** @type {Map<string, [string, number]>} */
const SPANS = new Map([
  ["1h", ["1 hour", HOUR_MS]],
  ["6h", ["6 hours", 6 * HOUR_MS]],
  ["", ["24 hours", DAY_MS]],
  ["7d", ["7 days", 7 * DAY_MS]],
  ["30d", ["30 days", 30 * DAY_MS]],
  ["90d", ["90 days", 90 * DAY_MS]],
]);

/** @param {Params} params */
export function historyPage({ span = "", until = "", worker, gpu, port, owner, name }) {
  const spanMs = SPANS.get(span)?.[1] ?? DAY_MS;
  const problem = ambiguityNotice(until);
  if (problem) return [heading("History", controls([])), problem];
  // The future has no records, which must not look like "nobody".
  const untilMs = Date.parse(until) < Date.now() ? Date.parse(until) : undefined;
  const query = { spanMs, untilMs, worker, gpu, port, owner, name };
  const [listed, summed] = [records(query), sums(query)];
  const period = listed.value && h("p", `${time(listed.value.sinceMs)} to ${time(listed.value.untilMs)}`);
  /** @param {Records} answer */
  const show = (answer) =>
    answer.records.length === 0
      ? [
          gapNotice(answer),
          h(
            "div.panel",
            empty(
              "The history has no record for this period",
              "Choose a longer period, or fewer filters. A name must be complete, such as `alice/train`.",
            ),
          ),
        ]
      : [
          gapNotice(answer),
          timelineSection(answer, query),
          section(
            "Use by owner",
            loaded(summed, (value) => [value.isCut && gapNotice(value), ownersTable(value.sums)]),
          ),
          section("Allocations", recordsTable(answer.records)),
        ];
  return [heading("History", period, controls(summed.value?.sums ?? [])), loaded(listed, show)];
}

/**
 * Refuses a local time that the time zone repeats or skips. A time with an offset is never ambiguous.
 * @param {string} until
 */
function ambiguityNotice(until) {
  if (!/T[\d:.]+$/.test(until)) return undefined;
  const found = occurrences(Date.parse(`${until}Z`));
  if (found.length === 1) return undefined;
  if (found.length === 0) return notice("warning", "This time does not exist in your time zone. Choose another one.");
  /** @param {number} ms */
  const link = (ms) => h("a", { href: hrefWith({ until: new Date(ms).toISOString() }) }, time(ms));
  const [first, second] = found.map(link);
  return notice("warning", "This time occurs twice in your time zone. Choose ", first, " or ", second, ".");
}

/** @param {Sum[]} sums */
function controls(sums) {
  /** @type {(title: string, name: string, props: Props) => Child} */
  const field = (title, name, props) => textFilter(title, name, props, "onchange");
  const owners = [...new Set(sums.map(({ group }) => group).filter(Boolean))].sort(compare);
  return filters(
    choiceFilter(
      "Period",
      "span",
      [...SPANS].map(([value, [text]]) => [value, text]),
    ),
    field("Until", "until", { type: "datetime-local" }),
    choiceFilter("Worker", "worker", [
      ["", "All workers"],
      ...[...live.workers.keys()].sort(compare).map((name) => [name, name]),
    ]),
    field("GPU", "gpu", { type: "number", min: 0, max: 255, placeholder: "any" }),
    field("Port", "port", { type: "number", min: 1, max: 65_535, placeholder: "any" }),
    choiceFilter("Owner", "owner", [["", "Everybody"], ...owners.map((owner) => [owner, ownerName(owner)])]),
    field("Name", "name", { placeholder: "any" }),
  );
}

/**
 * Shows a row for the port of the filter, or else one for each GPU.
 * @param {Records} answer
 * @param {HistoryQuery} query
 */
function timelineSection(answer, { gpu, port, owner, name }) {
  /** @type {(worker: string, records: HistoryRecord[]) => Row[]} */
  const portRows = (_, records) => {
    /** @param {HistoryRecord["ports"][number]} ports */
    const has = ({ number, count }) => number <= Number(port) && Number(port) < number + count;
    const bars = records.flatMap((record) =>
      record.ports.filter(has).map(({ fromMs, untilMs }) => ({ record, fromMs, untilMs: untilMs || undefined })),
    );
    return [{ title: port, bars }];
  };
  /** @type {(worker: string, records: HistoryRecord[]) => Row[]} */
  const gpuRows = (worker, records) => {
    const bars = records.flatMap((record) =>
      record.gpus.map(({ index }) => ({ index, record, fromMs: record.grantedAtMs, untilMs: record.end?.atMs })),
    );
    const barsOf = Map.groupBy(bars, ({ index }) => index);
    // An empty row means that the GPU was free, unless a filter hides its holders.
    const unused = owner || name ? [] : (live.workers.get(worker)?.gpus.map(({ index }) => index) ?? []);
    const indexes = [...new Set([...barsOf.keys(), ...unused])].filter((index) => !gpu || index === Number(gpu));
    return indexes.sort((a, b) => a - b).map((index) => ({ title: `GPU ${index}`, bars: barsOf.get(index) ?? [] }));
  };
  const workers = [...Map.groupBy(answer.records, ({ worker }) => worker)]
    .sort(([a], [b]) => compare(a, b))
    .map(([name, records]) => ({ name, rows: (port ? portRows : gpuRows)(name, records) }))
    .filter(({ rows }) => rows.length > 0);
  // The records are in order of their end, so the missing ones ended before the last one.
  const cutMs = answer.isCut ? (answer.records.at(-1)?.end?.atMs ?? answer.untilMs) : 0;
  const gapMs = answer.clockGap ? answer.untilMs : (answer.gapUntilMs ?? 0);
  const period = { ...answer, unknownUntilMs: Math.max(answer.sinceMs, gapMs, cutMs) };
  const owners = [...new Set(answer.records.map(({ owner }) => owner))].sort(compare);
  return (
    workers.length > 0 &&
    section(
      port ? `Port ${port}` : "GPUs",
      h(
        "div.owners",
        owners.map((owner) => h("a", { key: owner, href: hrefWith({ owner }) }, ownerLabel(owner))),
      ),
      limited(workers, (first) => timeline(first, period), WORKERS_SHOWN),
    )
  );
}

/**
 * Each page of the response has a part of the sum of an owner.
 * @param {Sum[]} parts
 */
function ownersTable(parts) {
  const owners = [...Map.groupBy(parts, ({ group }) => group)].map(([owner, all]) => ({
    owner,
    allocations: sum(all, (part) => part.allocations),
    gpuMs: sum(all, (part) => part.gpuMs),
    grants: sum(all, (part) => part.grants),
    waitMs: sum(all, (part) => part.waitMs),
    longestWaitMs: Math.max(...all.map((part) => part.longestWaitMs)),
    isUpperBound: all.some((part) => part.gpuMsIsUpperBound),
  }));
  owners.sort((a, b) => b.gpuMs - a.gpuMs || compare(a.owner, b.owner));
  /** @param {(typeof owners)[number]} owner */
  const hours = ({ gpuMs, isUpperBound }) =>
    gpuMs > 0 && gpuMs < HOUR_MS / 10 ? "< 0.1" : atMost(isUpperBound, number(gpuMs / HOUR_MS));
  // A full bar is the largest use, but at least one hour.
  const fullMs = Math.max(owners[0]?.gpuMs ?? 0, HOUR_MS);
  /** @param {(typeof owners)[number]} owner */
  const bar = ({ owner, gpuMs }) =>
    h("span.meter", h("i.owned", { style: { ...ownerStyle(owner), width: percent(gpuMs, fullMs) } }));
  return table(owners, ({ owner }) => owner, {
    Owner: ({ owner }) => ownerLabel(owner),
    "GPU hours": (of) => h("span.quota", hours(of), bar(of)),
    Allocations: ({ allocations }) => number(allocations),
    "Mean wait": ({ waitMs, grants }) => (grants > 0 ? duration(waitMs / grants) : "–"),
    "Longest wait": ({ longestWaitMs, grants }) => (grants > 0 ? duration(longestWaitMs) : "–"),
  });
}

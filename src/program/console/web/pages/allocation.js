// One allocation, while it waits, while it exists, and after its end.

import { dequeueButton, stopArrayButton, stopButton } from "../actions.js";
import { h } from "../dom.js";
import { age, DAY_MS, duration, exactTime, gib, gpuIndexes, portNumbers, spans, timeUntil } from "../format.js";
import { gpuRows, gpusOf } from "../gpus.js";
import { allocationsByWorker, live } from "../live.js";
import { ownerLabel, ownerName } from "../owners.js";
import { queue, records, usage } from "../poll.js";
import { href } from "../route.js";
import { ending, mergeRanks, requested } from "../tables.js";
import {
  allocationBadge,
  allocationLink,
  badge,
  empty,
  facts,
  gapNotice,
  heading,
  labelLinks,
  loaded,
  notice,
  section,
  workerLink,
} from "../widgets.js";
import { phaseNote } from "./fleet.js";

/** @import { Child } from "../dom.js" */
/** @import { Allocation, HistoryRecord, Request } from "../messages.js" */
/** @import { Params } from "../route.js" */

/** @typedef {[atMs: number | undefined, what: string, detail?: Child]} Step */

const ADDRESSES_MAX = 16;
/** @type {Record<string, string>} */
const STOP_TITLES = {
  PREEMPTED: "Preempted",
  EVICTED: "Evicted",
  IDLE: "Stopped as idle",
  EXPIRED: "Out of time",
  UNLISTED: "Left service discovery",
};
/** Without a time in the link, the page shows the last allocation with this name in this period. */
const RECENT_MS = 7 * DAY_MS;

/**
 * Links from the history have a `uid` and the time `at` of the grant. Other links mean the newest holder of the name.
 * @param {Params} params
 */
export function allocationPage({ name = "", uid, at }) {
  if (!name) return [heading("Allocation"), empty("The link has no name")];
  /** @param {Allocation | HistoryRecord} found */
  const isMeant = (found) => !uid || found.uid === uid;
  const held = live.allocations.get(name);
  /** @param {number} untilMs */
  const historyAt = (untilMs) => records({ name, untilMs, spanMs: 0 });
  if (held && isMeant(held))
    return current(
      held,
      historyAt(held.grantedAtMs).value?.records.find((of) => of.uid === held.uid),
    );
  if (!uid && !queue().value) return [title(name), loaded(queue(), () => undefined)];
  const request = !uid && queue().value?.find(({ names }) => names.includes(name));
  if (request) return waiting(name, request);
  const answer = Number(at) ? historyAt(Number(at)) : records({ name, spanMs: RECENT_MS });
  const record = answer.value?.records.find((of) => isMeant(of) && of.end);
  if (record)
    return [
      title(name, badge("ENDED")),
      h("div.columns", section("Life", life(record, record)), section("Details", details(record))),
    ];
  const none = empty("No allocation has this name now", "The history has no recent record of it either.");
  return [title(name), loaded(answer, (value) => [gapNotice(value), none])];
}

/**
 * @param {string} name
 * @param {Child} [state]
 * @param {Child} [action]
 */
function title(name, state, action) {
  const history = h("a.button", { href: href("history", { name, span: "30d" }) }, "History");
  return heading(name, state, h("div.buttons", history, action));
}

/**
 * @param {string} name
 * @param {Request} request
 */
function waiting(name, request) {
  const { owner, position, priority, preemptible, names, queuedAtMs, reason = "unknown" } = request;
  return [
    title(name, badge("WAITING"), [dequeueButton(request), stopArrayButton(request)]),
    notice("", h("strong", `Number ${position} in the queue: `), reason),
    section(
      "Details",
      facts({
        Owner: ownerLabel(owner),
        Requested: `${exactTime(queuedAtMs)}, ${age(queuedAtMs)} ago`,
        Needs: requested(request),
        "Time limit": request.timeMs > 0 && duration(request.timeMs),
        "Starts in": request.startsAtMs && `about ${timeUntil(request.startsAtMs)}`,
        Gang: names.length > 1 && names.join(", "),
        Priority: `${priority}${preemptible ? ", preemptible" : ""}`,
      }),
    ),
  ];
}

/**
 * @param {Allocation} held
 * @param {HistoryRecord} [record]
 */
function current(held, record) {
  const worker = live.workers.get(held.worker);
  const gpus = worker
    ? gpusOf(worker, allocationsByWorker().get(held.worker) ?? [], usage(held.worker).get(held.worker))
    : [];
  const own = gpus.filter(({ holders }) => holders.some(({ allocation }) => allocation === held));
  const ranks = mergeRanks([...live.allocations.values()]).find(({ ranks }) => ranks.includes(held))?.ranks ?? [];
  /** @param {Allocation} rank */
  const rankLine = (rank) => h("p", allocationLink(rank), " on ", workerLink(rank.worker), " ", allocationBadge(rank));
  return [
    title(held.name, allocationBadge(held), [stopButton(held), stopArrayButton(held)]),
    held.notice && !held.stop && notice("", held.notice),
    held.state === "UNHEALTHY" &&
      held.unhealthy &&
      notice("bad", `Unhealthy for ${age(held.unhealthy.atMs)}: ${held.unhealthy.reason ?? "no reason"}`),
    worker &&
      phaseNote(worker) &&
      notice(
        "bad",
        "The worker ",
        workerLink(held.worker),
        ` is ${worker.phase.toLowerCase()}, so the state of this program is unknown.`,
      ),
    h(
      "div.columns",
      h(
        "div",
        held.ports.length > 0 && section("Addresses", addresses(held)),
        worker && own.length > 0 && section("GPUs", gpuRows(worker, own, held.owner)),
        ranks.length > 1 && section("Ranks", ranks.map(rankLine)),
        section("Life", life(held, record)),
      ),
      section("Details", details(held)),
    ),
  ];
}

/**
 * The cluster does not record the protocol of a port. The link assumes HTTP, which also keeps other schemes out.
 * @param {Allocation} allocation
 */
function addresses({ address, ports }) {
  const host = address.includes(":") && !address.startsWith("[") ? `[${address}]` : address;
  // An address such as `gpu1@example.com/?` would lead elsewhere than it seems to.
  const isPlain = /^([\w.-]+|\[[\da-f:.]+\])$/i.test(host);
  /** @param {string} to */
  const link = (to) => (isPlain ? h("a", { href: `http://${to}/`, target: "_blank", rel: "noreferrer" }, to) : to);
  /** @param {Allocation["ports"][number]} port */
  const item = ({ name, number }) => h("li", link(`${host}:${number}`), name && h("small", name));
  const rest = ports.length - ADDRESSES_MAX;
  return h("ul.addresses", ports.slice(0, ADDRESSES_MAX).map(item), rest > 0 && h("li", `and ${rest} more`));
}

/** @param {Allocation | HistoryRecord} of */
function details(of) {
  // A record lacks the fields of a current allocation.
  const held = "state" in of ? of : undefined;
  const { process, cgroup, container } = held?.liveness ?? {};
  return facts({
    Owner: ownerLabel(of.owner),
    Program: of.program,
    Worker: workerLink(of.worker),
    GPUs: gpuIndexes(of),
    Ports: spans(portNumbers(of)),
    CPUs: held && held.cpus > 0 && String(held.cpus),
    "Host memory": held && held.memoryBytes > 0 && `${gib(held.memoryBytes)} GiB`,
    "Time limit": held?.endsAtMs && `${duration(held.timeMs)}, ${timeUntil(held.endsAtMs)} left`,
    Preemptible: held?.preemptible && "yes",
    Labels: labelLinks(of.labels),
    Process: process && String(process.pid),
    Cgroup: cgroup,
    Container: container,
    Lease: held?.lease,
    Uid: h("code", of.uid),
  });
}

/** @type {Record<string, string>} */
const PHASE_STEPS = {
  RESERVED: "The program is starting, and has not been confirmed yet",
  BOUND: "Confirmed as running",
  LINGERING: "Lingers until there is proof that the program has ended",
};

/**
 * Lists the steps of an allocation. Only its `record` has the request and the replaced ports, and it can be absent.
 * @param {Pick<Allocation, "grantedAtMs" | "grantedBy" | "worker" | "phase" | "reason" | "stop">} allocation
 * @param {HistoryRecord} [record]
 */
function life({ grantedAtMs, grantedBy, worker, phase, reason, stop }, record) {
  /** @param {string} [caller] */
  const by = (caller) => (caller ? ` by ${ownerName(caller)}` : "");
  const waitMs = record ? grantedAtMs - record.requestedAtMs : 0;
  const replaced = record?.ports.filter(({ untilMs }) => untilMs > 0 && untilMs !== record.end?.atMs) ?? [];
  /** @type {(Step | undefined)[]} */
  const steps = [
    [record?.requestedAtMs, `Requested${by(grantedBy)}`],
    [grantedAtMs, `Granted on ${worker}`, waitMs > 0 && `after ${duration(waitMs)} in the queue`],
    ...replaced.map(
      /** @returns {Step} */ (port) => [
        port.untilMs,
        `Port ${spans(portNumbers({ ports: [port] }))} was replaced`,
        "another program used it",
      ],
    ),
    stop && [stop.atMs, STOP_TITLES[stop.cause] ?? `Asked to stop${by(stop.by)}`, stop.reason],
    record?.end && [
      record.end.atMs,
      `Ended${record.end.isUpperBound ? " at this time or earlier" : ""}: ${ending(record.end)}`,
      record.end.reason,
    ],
  ];
  /** @type {(when: string, what: string, detail?: Child) => Child} */
  const step = (when, what, detail) => h("li", h("small", when), h("div", what, detail && h("small", detail)));
  return h(
    "ol.life",
    steps
      .filter((known) => known !== undefined)
      .map(([atMs, what, detail]) => step(atMs ? exactTime(atMs) : "time unknown", what, detail)),
    phase && step("now", PHASE_STEPS[phase] ?? phase, reason ?? `held for ${age(grantedAtMs)}`),
  );
}

// The whole cluster on one page: totals, the share of each owner, and every worker as a card or on a map.

import { h } from "../dom.js";
import { byName, compare, count, distinctEnds, gib, hasWords, number, percent, sum } from "../format.js";
import { gpuRows, gpuSquare, gpusOf, models } from "../gpus.js";
import { allocationsByWorker, live } from "../live.js";
import { ownerLabel, ownerName, ownerStyle } from "../owners.js";
import { quotas, services, usage } from "../poll.js";
import { portCounts, portStrips } from "../ports.js";
import { href, hrefWith } from "../route.js";
import {
  badge,
  choiceFilter,
  empty,
  filters,
  heading,
  limited,
  meter,
  shortened,
  textFilter,
  tile,
  workerLink,
} from "../widgets.js";

/** @import { Gpu } from "../gpus.js" */
/** @import { Allocation, Worker } from "../messages.js" */
/** @import { Params } from "../route.js" */

/** @typedef {{ worker: Worker, allocations: Allocation[], gpus: Gpu[] }} Machine */

/** More workers are shown as a map by default. */
const CARDS_MAX = 36;
const TILES_MAX = 2000;
const OWNERS_MAX = 12;
const PORT_HOLDERS_MAX = 8;

/** @param {Machine} machine */
const needsAttention = ({ worker, gpus }) =>
  ["LOST", "UNVERIFIED"].includes(worker.phase) ||
  worker.ranges.some((range) => range.quarantinedCount > 0) ||
  gpus.some((gpu) => gpu.quarantine || gpu.usage?.overused || gpu.usage?.foreign.length);

/**
 * The choices of the filter "Show".
 * @type {Map<string, [string, (machine: Machine) => boolean]>}
 */
const CONDITIONS = new Map([
  ["", ["All workers", () => true]],
  ["free", ["With free GPUs", ({ gpus }) => gpus.some(({ state }) => state === "free")]],
  ["idle", ["With idle GPUs", ({ gpus }) => gpus.some((gpu) => gpu.usage?.idle)]],
  ["closed", ["Not ready", ({ worker }) => worker.phase !== "READY"]],
  ["problems", ["With problems", needsAttention]],
]);

/** @param {Params} params */
export function fleetPage({ q = "", owner = "", model = "", show = "", view = "" }) {
  if (live.workers.size === 0) {
    const hint =
      "`portwarden up` or `portwarden agent` on a machine adds it here. `portwarden dev --sample` shows an invented fleet.";
    return [heading("Fleet"), empty("The cluster has no workers yet", hint)];
  }
  const [held, used] = [allocationsByWorker(), usage()];
  const all = [...live.workers.values()].sort(byName).map((worker) => {
    const allocations = held.get(worker.name) ?? [];
    return { worker, allocations, gpus: gpusOf(worker, allocations, used.get(worker.name)) };
  });
  const condition = CONDITIONS.get(show)?.[1] ?? (() => true);
  const shown = all
    .filter(condition)
    .filter(
      ({ worker, allocations }) =>
        hasWords(q, [worker.name, worker.address, ...worker.labels]) &&
        (!owner || allocations.some((allocation) => allocation.owner === owner)) &&
        (!model || worker.gpus.some((gpu) => gpu.model === model)),
    );
  const isMap = view ? view === "map" : shown.length > CARDS_MAX;
  const draw = isMap
    ? limited(shown, (first) => map(first, owner), TILES_MAX)
    : limited(
        shown,
        (first) =>
          h(
            "div.cards",
            first.map((of) => workerCard(of, owner)),
          ),
        CARDS_MAX,
      );
  const size =
    shown.length < all.length
      ? `${number(shown.length)} of ${count(all.length, "worker")}`
      : count(all.length, "worker");
  return [
    heading(
      "Fleet",
      h(
        "p",
        `${size}, ${count(
          sum(shown, ({ allocations }) => allocations.length),
          "allocation",
        )}`,
      ),
      controls(all),
    ),
    totals(shown, owner),
    shares(
      shown.flatMap(({ gpus }) => gpus),
      owner,
    ),
    shown.length > 0
      ? [draw, legend(isMap)]
      : ["free", "idle"].includes(show) && used.size === 0
        ? empty("The usage of the GPUs is unknown")
        : empty("No worker matches the filters", "Change one of them, or reset them."),
  ];
}

/** @param {Machine[]} all */
function controls(all) {
  /** @type {(values: string[], text: (value: string) => string) => string[][]} */
  const choices = (values, text) => [...new Set(values)].sort(compare).map((value) => [value, text(value)]);
  const owners = all.flatMap(({ allocations }) => allocations.map(({ owner }) => owner)).filter(Boolean);
  return filters(
    textFilter("Worker", "q", { placeholder: "name or label" }),
    choiceFilter("Owner", "owner", [["", "Everybody"], ...choices(owners, ownerName)]),
    choiceFilter("Model", "model", [
      ["", "All models"],
      ...choices(
        all.flatMap(({ gpus }) => gpus.map(({ model }) => model)),
        String,
      ),
    ]),
    choiceFilter(
      "Show",
      "show",
      [...CONDITIONS].map(([value, [text]]) => [value, text]),
    ),
    choiceFilter("View", "view", [
      ["", "Automatic"],
      ["cards", "Cards"],
      ["map", "Map"],
    ]),
  );
}

/**
 * @param {Machine[]} shown
 * @param {string} owner
 */
function totals(shown, owner) {
  const gpus = shown.flatMap(({ gpus }) => gpus);
  const held = gpus.filter(({ holders }) => holders.length > 0);
  // Granted and used memory are comparable only for the same GPUs.
  const measured = held.filter(({ usage }) => usage);
  const [used, granted] = [
    sum(measured, ({ usage }) => usage?.usedBytes ?? 0),
    sum(measured, (gpu) => gpu.grantedBytes),
  ];
  const unknown = measured.length < held.length ? `; ${number(held.length - measured.length)} unknown` : "";
  const idle = measured.filter(({ usage }) => usage?.idle);
  const ranges = shown.flatMap(({ worker, allocations }) =>
    worker.ranges.map((range) => ({ ...range, ...portCounts(range, allocations) })),
  );
  const waiting = quotas().value?.owners.filter((of) => of.waiting > 0 && (!owner || of.owner === owner));
  const isUnknown = measured.length === 0 && held.length > 0;
  return h(
    "div.tiles",
    gpus.length > 0 && [
      freeGpusTile(gpus),
      tile(
        "GPU memory in use",
        isUnknown ? "?" : `${gib(used)} GiB`,
        isUnknown ? "the usage is unknown" : `of ${gib(granted)} granted on ${count(measured.length, "GPU")}`,
      ),
      tile("Idle GPUs", isUnknown ? "?" : number(idle.length), `held but unused${unknown}`, hrefWith({ show: "idle" })),
    ],
    tile(
      "Held ports",
      number(sum(ranges, ({ held }) => held)),
      `of ${number(sum(ranges, ({ managed }) => managed))}`,
      href("search"),
    ),
    tile(
      "Waiting requests",
      waiting ? number(sum(waiting, (of) => of.waiting)) : "?",
      waiting?.length ? `of ${count(waiting.length, "owner")}` : "in the queue",
      href("queue", { owner }),
    ),
    tile(
      "Workers with problems",
      number(shown.filter(needsAttention).length),
      "lost, quarantines or overuse",
      hrefWith({ show: "problems" }),
    ),
    servicesTile(owner),
  );
}

/** @param {Gpu[]} gpus */
function freeGpusTile(gpus) {
  const { free, held, reserved, unavailable, unknown } = Object.groupBy(gpus, ({ holders, state }) =>
    holders.length > 0 ? "held" : state === "quarantined" ? "unavailable" : state,
  );
  const others = Object.entries({ held, reserved, unavailable, unknown }).flatMap(([state, all]) =>
    all ? [" · ", h("span", `${number(all.length)} ${state}`)] : [],
  );
  const value = unknown && !free ? "?" : number(free?.length ?? 0);
  return tile("Free GPUs", value, [`of ${number(gpus.length)}`, others], hrefWith({ show: "free" }));
}

/** @param {string} owner */
function servicesTile(owner) {
  const all = services().value?.filter((service) => !owner || service.owner === owner);
  const troubled = all ? number(all.filter(({ isInTrouble }) => isInTrouble).length) : "?";
  return tile(
    "Services in trouble",
    troubled,
    all ? `of ${count(all.length, "service")}` : "unknown",
    href("services"),
  );
}

/**
 * Shows how the GPUs are divided among the owners. A shared GPU counts by its granted memory.
 * @param {Gpu[]} gpus
 * @param {string} selected
 */
function shares(gpus, selected) {
  const holders = Map.groupBy(
    gpus.flatMap(({ holders }) => holders),
    ({ allocation }) => allocation.owner,
  );
  const owners = [...holders].map(([owner, all]) => ({ owner, gpus: sum(all, ({ fraction }) => fraction) }));
  owners.sort((a, b) => b.gpus - a.gpus || compare(a.owner, b.owner));
  /** @param {(typeof owners)[number]} share */
  const part = ({ owner, gpus: own }) =>
    h("i.owned", { style: { ...ownerStyle(owner), width: percent(own, gpus.length) } });
  /** @param {(typeof owners)[number]} share */
  const link = ({ owner, gpus }) =>
    h(
      "a",
      {
        key: owner,
        href: hrefWith({ owner: owner === selected ? "" : owner }),
        "aria-current": owner === selected && "true",
      },
      ownerLabel(owner),
      h("small", count(Math.round(10 * gpus) / 10, "GPU")),
    );
  const rest = owners.length - OWNERS_MAX;
  return (
    owners.length > 0 &&
    h(
      "div.shares",
      h("div.stack", owners.map(part)),
      h("div.owners", owners.slice(0, OWNERS_MAX).map(link), rest > 0 && h("small", `and ${number(rest)} more`)),
    )
  );
}

/** @type {Record<string, string>} */
const PHASE_NOTES = {
  LOST: "Its agent does not report. Programs may still run.",
  UNVERIFIED: "Restored from a backup. Unknown programs may run.",
};

/** @param {Worker} worker */
export const phaseNote = ({ phase }) => PHASE_NOTES[phase] && h("p.phase-note", PHASE_NOTES[phase]);

/**
 * @param {Machine} machine
 * @param {string} owner
 */
function workerCard({ worker, allocations, gpus }, owner) {
  return h(
    "article.card",
    { key: worker.name, class: worker.phase.toLowerCase() },
    h(
      "div.title",
      h("h2", workerLink(worker.name)),
      h("span", { title: models(worker) }, models(worker) || "no GPUs"),
      badge(worker.phase),
    ),
    phaseNote(worker),
    gpuRows(worker, gpus, owner),
    portHolders(
      worker,
      allocations.filter(({ gpus }) => gpus.length === 0),
      owner,
    ),
    h("div.ranges", portStrips(worker, allocations)),
  );
}

/**
 * Names the allocations that have no GPU, and so no bar.
 * @param {Worker} worker
 * @param {Allocation[]} allocations
 * @param {string} selected
 */
function portHolders(worker, allocations, selected) {
  /** @param {Allocation} allocation */
  const holder = ({ name, owner, ports }) =>
    h(
      "a.grant.owned",
      {
        key: name,
        class: selected && selected !== owner && "faded",
        href: href("allocation", { name }),
        style: ownerStyle(owner),
      },
      h("b", name),
      ` ${ownerName(owner)}`,
      ports.length > 0 && ` :${ports[0].number}`,
    );
  const rest = allocations.length - PORT_HOLDERS_MAX;
  return (
    allocations.length > 0 &&
    h(
      "div.holders",
      allocations.sort(byName).slice(0, PORT_HOLDERS_MAX).map(holder),
      rest > 0 && h("a", { href: href("worker", { name: worker.name }) }, `and ${number(rest)} more`),
    )
  );
}

/**
 * @param {Machine[]} machines
 * @param {string} owner
 */
function map(machines, owner) {
  const ends = distinctEnds(machines.map(({ worker }) => worker.name));
  return h(
    "div.map",
    machines.map((of) => mapTile(of, owner, ends)),
  );
}

/**
 * @param {Machine} machine
 * @param {string} owner
 * @param {Map<string, string>} ends
 */
function mapTile({ worker, allocations, gpus }, owner, ends) {
  const { name, phase, ranges } = worker;
  const ports = () =>
    meter(
      sum(allocations, ({ ports }) => ports.length),
      sum(ranges, ({ managed }) => managed),
    );
  const isKnown = gpus.every(({ state }) => state !== "unknown");
  const free = isKnown ? gpus.filter(({ state }) => state === "free").length : "?";
  const title = `${name}: ${phase.toLowerCase()}, ${models(worker) || "no GPUs"}, ${free} free, ${count(allocations.length, "allocation")}`;
  return h(
    "a",
    { key: name, class: phase.toLowerCase(), href: href("worker", { name }), title },
    h("span.name", shortened(name, ends.get(name)), phase !== "READY" && h("small", phase.toLowerCase())),
    gpus.length > 0
      ? h(
          "span.squares",
          gpus.map((gpu) => gpuSquare(gpu, owner)),
        )
      : ports(),
  );
}

/** @param {boolean} isMap */
function legend(isMap) {
  const entries = isMap
    ? {
        owned: "held GPU, by owner",
        "owned idle": "held and idle",
        free: "free",
        unavailable: "reserved, unavailable or unknown",
        quarantined: "quarantined",
      }
    : {
        granted: "granted memory",
        measured: "used memory",
        link: "NVLink",
        owned: "held port",
        closing: "closing port",
        quarantined: "quarantined",
      };
  return h(
    "p.legend",
    Object.entries(entries).map(([kind, text]) => h("span", h("i", { class: kind }), text)),
  );
}

// One worker: its GPUs and ports, its quarantines and its allocations.

import { liftButton, phaseButtons } from "../actions.js";
import { h } from "../dom.js";
import { spans } from "../format.js";
import { gpuRows, gpusOf, linkGroups, models } from "../gpus.js";
import { allocationsByWorker, live } from "../live.js";
import { usage } from "../poll.js";
import { portStrips } from "../ports.js";
import { href } from "../route.js";
import { allocationsTable } from "../tables.js";
import { badge, empty, facts, heading, labelLinks, section, table } from "../widgets.js";
import { phaseNote } from "./fleet.js";

/** @import { Worker } from "../messages.js" */
/** @import { Params } from "../route.js" */

const SOURCES = { OPERATOR: "an operator", CONFLICT: "a holder's report", OBSERVED: "the agent" };

/** @param {Params} params */
export function workerPage({ name = "" }) {
  const worker = live.workers.get(name);
  if (!worker)
    return [
      heading(name || "Worker"),
      empty("The cluster has no such worker", "It may have been removed. The history still has its allocations."),
    ];
  const allocations = allocationsByWorker().get(name) ?? [];
  const used = usage(name).get(name);
  const history = h("a.button", { href: href("history", { worker: name }) }, "History");
  const details = facts({
    Address: worker.address,
    GPUs: models(worker),
    NVLink: linkGroups(worker)
      .map((group) => `GPUs ${spans([...group])}`)
      .join("; "),
    Usage: used?.unknown && `unknown: ${used.unknown}`,
    Agent: !worker.hasAgent ? "none" : worker.phase === "LOST" ? "does not report" : "reports",
    "Returns to": worker.phaseBefore && badge(worker.phaseBefore),
    Labels: labelLinks(worker.labels),
  });
  const hint = `\`portwarden run --worker ${name} --ports 1 -- PROGRAM\` on this worker starts one.`;
  return [
    heading(name, badge(worker.phase), h("div.buttons", history, phaseButtons(worker))),
    h(
      "div.columns",
      h(
        "section.panel",
        { class: worker.phase.toLowerCase() },
        h("h2", "GPUs and ports"),
        phaseNote(worker),
        gpuRows(worker, gpusOf(worker, allocations, used)),
        h("div.ranges", portStrips(worker, allocations)),
      ),
      section("Details", details),
    ),
    quarantines(worker),
    section(
      "Allocations",
      allocations.length > 0 ? allocationsTable(allocations) : empty("The worker has no allocations", hint),
    ),
  ];
}

/** @param {Worker} worker */
function quarantines({ name, gpus, ranges }) {
  const all = [
    ...gpus
      .filter(({ quarantine }) => quarantine)
      .map(({ index, quarantine }) => ({ ...quarantine, what: `GPU ${index}`, target: { gpus: [index] } })),
    ...ranges
      .flatMap(({ quarantined }) => quarantined)
      .map((port) => ({ ...port, what: `port ${port.number}`, target: { ports: [port.number] } })),
  ];
  /** @param {(typeof all)[number]} quarantine */
  const lift = ({ what, target }) => liftButton(name, what, target);
  return (
    all.length > 0 &&
    section(
      "Quarantines",
      table(all, ({ what }) => what, {
        Quarantined: ({ what }) => what,
        "Set by": ({ source = "OPERATOR" }) => SOURCES[source] ?? source,
        Reason: ({ reason = "–" }) => reason,
        Action: lift(all[0]) && lift,
      }),
    )
  );
}

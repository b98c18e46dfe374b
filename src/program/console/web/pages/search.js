// Finds allocations, waiting requests and workers. Without a query, it lists all allocations.
//
// Each word of the query must match. A number matches a port, `key=value` a whole label, and any word a part of the
// name, the owner, the worker, the program or a label.

import { h } from "../dom.js";
import { byName, count, DAY_MS, hasWords } from "../format.js";
import { models } from "../gpus.js";
import { live } from "../live.js";
import { queue, records } from "../poll.js";
import { href } from "../route.js";
import { allocationsTable, recordsTable, requestsTable } from "../tables.js";
import { badge, empty, gapNotice, heading, labelLinks, loaded, section, table, workerLink } from "../widgets.js";

/** @import { Worker } from "../messages.js" */
/** @import { Records } from "../poll.js" */
/** @import { Params } from "../route.js" */

/** @param {Params} params */
export function searchPage({ q = "" }) {
  const words = q.toLowerCase().split(/\s+/).filter(Boolean);
  /** @type {(texts: (string | undefined)[], labels?: string[], ports?: { number: number }[]) => boolean} */
  const matches = (texts, labels = [], ports = []) =>
    words.every((word) => {
      if (word.includes("=")) return labels.some((label) => label.toLowerCase() === word);
      return ports.some(({ number }) => String(number) === word) || hasWords(word, [...texts, ...labels]);
    });
  const allocations = [...live.allocations.values()].filter((of) =>
    matches([of.name, of.owner, of.worker, of.program], of.labels, of.ports),
  );
  if (words.length === 0) {
    const none = empty(
      "Nobody holds a port or a GPU",
      "`portwarden run web --ports 1 -- python3 -m http.server {port}` starts a program on a port of its own.",
    );
    return [
      heading("Allocations", h("p", count(allocations.length, "allocation"))),
      h("div.panel", allocations.length > 0 ? allocationsTable(allocations) : none),
    ];
  }
  const { value: waiting = [], error } = queue();
  const requests = waiting.filter(({ names, owner }) => matches([...names, owner]));
  const workers = [...live.workers.values()].filter((of) =>
    matches([of.name, of.address, models(of)], of.labels, blockedPorts(of)),
  );
  const port = /^[1-9]\d*$/.test(q.trim()) ? Number(q) : 0;
  const isManaged = [...live.workers.values()].some(({ ranges }) =>
    ranges.some(({ first, last }) => first <= port && port <= last),
  );
  const none = empty(
    "No current allocation matches",
    "Search for a port (`40052`), a name, an owner, a program, or a label (`app=llm`).",
  );
  const name = q.trim();
  const history =
    !port &&
    /^[\w.-]+$/.test(name) &&
    h("p.more", h("a", { href: href("history", { name, span: "30d" }) }, `Look for the name ${name} in the history`));
  return [
    heading("Search", h("p", `${count(allocations.length, "allocation")} for “${q.trim()}”`)),
    section("Allocations", allocations.length > 0 ? allocationsTable(allocations) : none, history),
    (error || requests.length > 0) &&
      section(
        "Waiting requests",
        loaded(queue(), () => requestsTable(requests)),
      ),
    workers.length > 0 && section("Workers", workersTable(workers, port)),
    isManaged && earlierHolders(port),
  ];
}

/**
 * Returns the ports of a worker that are neither free nor held.
 * @param {Worker} worker
 */
function blockedPorts({ ranges, reserved }) {
  return [
    ...ranges.flatMap(({ quarantined }) =>
      quarantined.map(({ number, reason = "no reason" }) => ({ number, state: `quarantined: ${reason}` })),
    ),
    ...ranges.flatMap(({ closing }) => closing.map((number) => ({ number, state: "closing" }))),
    ...reserved.map((number) => ({ number, state: "reserved" })),
  ];
}

/**
 * @param {Worker[]} workers
 * @param {number} port
 */
function workersTable(workers, port) {
  /** @param {Worker} worker */
  const state = (worker) => blockedPorts(worker).find(({ number }) => number === port)?.state;
  return table(workers.sort(byName), ({ name }) => name, {
    Name: ({ name }) => workerLink(name),
    Phase: ({ phase }) => badge(phase),
    [`Port ${port}`]: workers.some(state) && state,
    Address: ({ address }) => address,
    GPUs: (worker) => models(worker) || "–",
    Labels: ({ labels }) => labelLinks(labels),
  });
}

/** @param {number} port */
function earlierHolders(port) {
  /** @param {Records} answer */
  const show = (answer) => {
    const ended = answer.records.filter(({ end }) => end);
    return [gapNotice(answer), ended.length > 0 ? recordsTable(ended) : empty("The history has no earlier holder")];
  };
  const more = h("p.more", h("a", { href: href("history", { port, span: "7d" }) }, "Look further back"));
  return section(
    `Earlier holders of port ${port}, in the last 24 hours`,
    loaded(records({ port, spanMs: DAY_MS }), show),
    more,
  );
}

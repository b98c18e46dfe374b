// Finds allocations, services, waiting requests and workers. Without a query, it lists all allocations.
//
// Each word of the query must match. A number matches a port, `host:port` or a URL a port of that host, and `key=value`
// a whole label. Any other word matches a part of the name, the owner, the worker, the address, the program or a label.

import { h } from "../dom.js";
import { byName, count, DAY_MS, hasWords } from "../format.js";
import { models } from "../gpus.js";
import { live } from "../live.js";
import { queue, records, services } from "../poll.js";
import { href } from "../route.js";
import { allocationsTable, recordsTable, requestsTable } from "../tables.js";
import { badge, empty, gapNotice, heading, labelLinks, loaded, section, table, workerLink } from "../widgets.js";
import { servicesTable } from "./services.js";

/** @import { HistoryRecord, Worker } from "../messages.js" */
/** @import { Records } from "../poll.js" */
/** @import { Params } from "../route.js" */

/** @typedef {{ host: string, port: number }} Endpoint */
/** @typedef {{ texts: (string | undefined)[], labels?: string[], hosts?: (string | undefined)[], ports?: { number: number }[] }} Subject */

const PORT_MAX = 65_535;
/** A server prints these hosts in its log, on whichever worker it runs. */
const ANY_HOST = ["", "localhost", "0.0.0.0", "::"];

/** @param {string} host */
const withoutBrackets = (host) => host.replace(/^\[(.*)\]$/, "$1");

/**
 * Reads "31005", "10.0.0.1:31005", "[::1]:31005" or "http://gpu1:31005/v1".
 * @param {string} word
 * @returns {Endpoint | undefined}
 */
function parseEndpoint(word) {
  const [, host = "", digits] = word.match(/^(?:\w+:\/\/)?(?:(\[.*\]|[^/:]*):)?([1-9]\d*)(?:\/.*)?$/) ?? [];
  return Number(digits) <= PORT_MAX ? { host: withoutBrackets(host), port: Number(digits) } : undefined;
}

/**
 * @param {string} word
 * @returns {(subject: Subject) => boolean}
 */
function matcher(word) {
  const endpoint = parseEndpoint(word);
  return ({ texts, labels = [], hosts = [], ports = [] }) => {
    const hasEndpoint =
      endpoint &&
      ports.some(({ number }) => number === endpoint.port) &&
      (ANY_HOST.includes(endpoint.host) ||
        hosts.some((host = "") => withoutBrackets(host).toLowerCase() === endpoint.host));
    if (hasEndpoint) return true;
    if (word.includes("=")) return labels.some((label) => label.toLowerCase() === word);
    return hasWords(word, [...texts, ...labels, ...hosts]);
  };
}

/** @param {Params} params */
export function searchPage({ q = "" }) {
  const words = q.toLowerCase().split(/\s+/).filter(Boolean);
  const matchers = words.map(matcher);
  /** @param {Subject} subject */
  const matches = (subject) => matchers.every((isMatch) => isMatch(subject));
  const allocations = [...live.allocations.values()].filter(
    ({ name, owner, program, labels, worker, address, ports }) =>
      matches({
        texts: [name, owner, program],
        labels,
        hosts: [worker, address, live.workers.get(worker)?.address],
        ports,
      }),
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
  const found = (services().value ?? []).filter(({ name, owner, version }) =>
    matches({ texts: [name, owner, version] }),
  );
  const requests = (queue().value ?? []).filter(({ names, owner, labels }) =>
    matches({ texts: [...names, owner], labels }),
  );
  const workers = [...live.workers.values()].filter((of) =>
    matches({ texts: [models(of)], labels: of.labels, hosts: [of.name, of.address], ports: blockedPorts(of) }),
  );
  const port = words.map(parseEndpoint).find(Boolean)?.port ?? 0;
  const none = empty(
    "No current allocation matches",
    "Search for a port (`40052`), an address (`gpu1:40052`), a name, an owner, a program, or a label (`app=llm`).",
  );
  const name = q.trim();
  const history =
    !port &&
    /^[\w.:/-]+$/.test(name) &&
    h("p.more", h("a", { href: href("history", { name, span: "30d" }) }, `Look for the name ${name} in the history`));
  return [
    heading("Search", h("p", `${count(allocations.length, "allocation")} for “${q.trim()}”`)),
    (services().error || found.length > 0) &&
      section(
        "Services",
        loaded(services(), () => servicesTable(found)),
      ),
    section("Allocations", allocations.length > 0 ? allocationsTable(allocations) : none, history),
    (queue().error || requests.length > 0) &&
      section(
        "Waiting requests",
        loaded(queue(), () => requestsTable(requests)),
      ),
    workers.length > 0 && section("Workers", workersTable(workers, port)),
    port > 0 && earlierHolders(port),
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
  const polled = records({ port, spanMs: DAY_MS });
  /** @param {HistoryRecord} record */
  const hasLeft = ({ end, ports }) =>
    end || ports.some(({ number, count, untilMs }) => untilMs > 0 && number <= port && port < number + count);
  /** @param {Records} answer */
  const show = (answer) => {
    const earlier = answer.records.filter(hasLeft);
    const none = polled.missed?.length ? h("p.loading", "Loading…") : empty("The history has no earlier holder");
    return [gapNotice(answer), earlier.length > 0 ? recordsTable(earlier) : none];
  };
  const more = h("p.more", h("a", { href: href("history", { port, span: "7d" }) }, "Look further back"));
  return section(`Earlier holders of port ${port}, in the last 24 hours`, loaded(polled, show), more);
}

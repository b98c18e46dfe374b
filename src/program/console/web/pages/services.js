// The services of schedulers with their health, and one service with its servers and its obstacles.

import { h } from "../dom.js";
import { age, count, duration, gpuIndexes, portNumbers, spans } from "../format.js";
import { ownerLabel } from "../owners.js";
import { services } from "../poll.js";
import { href } from "../route.js";
import { mergeRanks, perRank } from "../tables.js";
import {
  allocationLink,
  badge,
  empty,
  heading,
  loaded,
  meter,
  section,
  sentence,
  table,
  tile,
  workerLink,
} from "../widgets.js";

/** @import { Service } from "../messages.js" */
/** @import { Params } from "../route.js" */
/** @import * as wire from "../wire.js" */

export function servicesPage() {
  const answer = services();
  /** @param {Service[]} all */
  const show = (all) =>
    all.length > 0
      ? servicesTable(all.toSorted((a, b) => Number(b.isInTrouble) - Number(a.isInTrouble)))
      : empty("No services", "A service appears here once a scheduler calls `Reconcile` for it.");
  return [
    heading("Services", answer.value && h("p", count(answer.value.length, "service"))),
    section("All services", loaded(answer, show)),
  ];
}

/**
 * The count is unknown between an election and the next call.
 * @param {number} [number]
 * @param {number} [wanted]
 */
const part = (number, wanted) => `${number ?? "?"} of ${wanted ?? "?"}`;
/** @param {Service} service */
const lastCall = ({ count, lastCallMs }) => `${count === undefined ? "over " : ""}${duration(lastCallMs)} ago`;
/** @param {Service} service */
const nodes = ({ nodes = 1 }) => (nodes > 1 ? `${nodes} ranks each` : "");
/** @param {Service} service */
const lastExit = ({ lastFailure }) => (lastFailure?.exitCode === undefined ? "" : `exit ${lastFailure.exitCode}`);

/** @param {Service[]} all */
export function servicesTable(all) {
  return table(all, ({ caller, serverPrefix }) => `${caller} ${serverPrefix}`, {
    Name: ({ name, serverPrefix }) => h("a", { href: href("service", { name, prefix: serverPrefix }) }, name),
    State: ({ state }) => badge(state),
    Owner: ({ owner, caller }) => (caller ? ownerLabel(owner) : "–"),
    Ready: (service) => [part(service.ready, service.count), nodes(service) && h("small", ` ${nodes(service)}`)],
    "Up to date": ({ upToDate, count }) =>
      h("span.quota", part(upToDate, count), count ? meter(upToDate ?? 0, count) : undefined),
    Version: ({ version = "–" }) => version,
    Workers: ({ workers }) => String(workers),
    Restarts: (service) => [String(service.restarts), h("small", ` ${lastExit(service)}`)],
    "Last call": lastCall,
    Progress: ({ summary = "–" }) => sentence(summary),
  });
}

/**
 * Several callers can have a service of one name. The prefix of their servers tells them apart.
 * @param {Params} params
 */
export function servicePage({ name = "", prefix }) {
  const answer = services(name);
  const service = answer.value?.find((found) => found.name === name && (!prefix || found.serverPrefix === prefix));
  const none = empty("There is no such service", "It was deleted, or no scheduler has asked for it.");
  return [
    heading(name || "Service", service && [badge(service.state), service.caller && ownerLabel(service.caller)]),
    loaded(answer, () => (service ? details(service) : none)),
  ];
}

/** @param {Service} service */
function details(service) {
  const { ready, upToDate, version, workers, obstacles, summary, servers, restarts, lastFailure } = service;
  const failure = lastFailure && `last on ${lastFailure.worker}, ${age(Number(lastFailure.atMs))} ago`;
  const place = [`on ${count(workers, "worker")}`, nodes(service)].filter(Boolean).join(", ");
  const causes = obstacles.length > 0 ? obstacles.map(obstacle) : summary && h("li", sentence(summary));
  return [
    h(
      "div.tiles",
      tile("Ready", part(ready, service.count), place),
      tile("Up to date", part(upToDate, service.count), version && `version ${version}`),
      tile("Restarts", String(restarts), [failure, lastExit(service)].filter(Boolean).join(", ")),
      tile("Last call", lastCall(service), "of its scheduler"),
    ),
    causes && section("Obstacles", h("ul.problems", causes)),
    section("Servers", servers.length > 0 ? serversTable(servers) : empty("No server has a grant")),
  ];
}

/** @param {wire.Obstacle} obstacle */
function obstacle({ kind, message, name = "", worker = "" }) {
  const log =
    kind === "START_FAILED" &&
    h(
      "p",
      "Its grant was ",
      allocationLink({ name }),
      ": see the logs on ",
      workerLink(worker),
      ", and of the scheduler.",
    );
  return h("li", h("strong", sentence(message)), log);
}

/** @param {Service["servers"]} servers */
function serversTable(servers) {
  return table(mergeRanks(servers), ({ name }) => name, {
    Name: allocationLink,
    Ranks:
      servers.some(({ rank }) => rank !== undefined) &&
      perRank(({ name, rank }) =>
        rank === undefined ? "–" : h("a", { href: href("allocation", { name }) }, `rank ${rank}`),
      ),
    State: perRank(({ state, uncollected }) => [badge(state), uncollected && h("small", " not launched yet")]),
    Version: ({ version }) => version,
    Worker: perRank(({ worker }) => workerLink(worker)),
    GPUs: perRank((held) => gpuIndexes(held) || "–"),
    Ports: perRank((held) => spans(portNumbers(held)) || "–"),
    Age: ({ grantedAtMs }) => age(grantedAtMs),
  });
}

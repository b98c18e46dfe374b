// The waiting requests with their reasons, and the quotas with their use.

import { h } from "../dom.js";
import { compare, count, duration, gib, number } from "../format.js";
import { ownerLabel, ownerName } from "../owners.js";
import { queue, quotas } from "../poll.js";
import { mergeArrays, requestsTable } from "../tables.js";
import { choiceFilter, empty, filters, heading, loaded, meter, section, table } from "../widgets.js";

/** @import { Child } from "../dom.js" */
/** @import { Owner, Request } from "../messages.js" */
/** @import { Params } from "../route.js" */
/** @import * as wire from "../wire.js" */

/** @typedef {"gpus" | "gpuMemoryBytes" | "ports" | "cpus" | "memoryBytes" | "waiting"} Amount */

/** @param {Params} params */
export function queuePage({ owner = "" }) {
  const [requests, limits] = [queue(), quotas()];
  /** @param {Request | Owner} of */
  const isShown = (of) => !owner || of.owner === owner;
  const owners = (limits.value?.owners ?? []).map((of) => of.owner).sort(compare);
  /** @param {Request[]} all */
  const showRequests = (all) =>
    all.some(isShown)
      ? requestsTable(mergeArrays(all.filter(isShown)))
      : empty("No request waits", "If the ports or GPUs are busy, `portwarden run` waits here for its turn.");
  /** @param {{ owners: Owner[], defaults: wire.Quota }} quotas */
  const showQuotas = ({ owners, defaults }) =>
    owners.some(isShown)
      ? quotasTable(owners.filter(isShown), defaults)
      : empty(
          "No owner has a quota or an allocation",
          "`portwarden quota set alice --gpus 4` limits what a user can hold.",
        );
  return [
    heading(
      "Queue",
      requests.value && h("p", count(requests.value.length, "waiting request")),
      filters(choiceFilter("Owner", "owner", [["", "Everybody"], ...owners.map((name) => [name, ownerName(name)])])),
    ),
    section("Waiting requests", loaded(requests, showRequests)),
    section(
      "Current use and quotas",
      loaded(limits, showQuotas),
      h(
        "p.more",
        "A number without “of” is a use that has no limit. A shared GPU counts as one. Preemptible allocations do not count.",
      ),
    ),
  ];
}

/**
 * @param {Owner[]} owners
 * @param {wire.Quota} defaults
 */
function quotasTable(owners, defaults) {
  /**
   * @param {Owner} owner
   * @param {keyof wire.Quota} field
   */
  const limitOf = ({ quota }, field) => quota?.[field] ?? defaults[field];
  /** @type {(field: Amount, format: (amount: number) => string) => (of: Owner) => Child} */
  const use = (field, format) => (of) => {
    const limit = limitOf(of, field === "waiting" ? "maxWaiting" : field);
    if (limit === undefined) return format(of[field]);
    const [used, max] = [of[field], Number(limit)];
    return h("span.quota", `${format(used)} of ${format(max)}`, meter(used, max, used >= max && "warning"));
  };
  /** @param {Owner} owner */
  const hasUser = ({ owner, members = [] }) => [owner, ...members].some((name) => name.startsWith("unix:"));
  /** @type {(field: keyof wire.Quota) => (of: Owner) => string} */
  const time = (field) => (of) => {
    const ms = Number(hasUser(of) ? limitOf(of, field) : of.quota?.[field]);
    return ms > 0 ? duration(ms) : "–";
  };
  return table(owners, ({ owner }) => owner, {
    Owner: ({ owner, members }) => [ownerLabel(owner), members && h("small", ` ${members.map(ownerName).join(", ")}`)],
    GPUs: use("gpus", number),
    "GPU memory": use("gpuMemoryBytes", (bytes) => `${gib(bytes)} GiB`),
    Ports: use("ports", number),
    CPUs: use("cpus", number),
    "Host memory": use("memoryBytes", (bytes) => `${gib(bytes)} GiB`),
    Waiting: use("waiting", number),
    "Highest priority": (of) => limitOf(of, "maxPriority") ?? (hasUser(of) ? "0 for ordinary users" : "any"),
    "Max time": time("maxTimeMs"),
    "Max idle": time("maxIdleMs"),
  });
}

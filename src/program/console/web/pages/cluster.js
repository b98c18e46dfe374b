// The members of the cluster, and each problem with the next step.

import { h } from "../dom.js";
import { duration, number } from "../format.js";
import { status, troubledServices } from "../poll.js";
import { href } from "../route.js";
import { badge, empty, heading, loaded, section, sentence, table, tile } from "../widgets.js";
import { servicesTable } from "./services.js";

/** @import { Child } from "../dom.js" */
/** @import { Status } from "../messages.js" */
/** @import * as wire from "../wire.js" */

/** @typedef {Status["members"][number]} Member */

export function clusterPage() {
  const answer = status();
  return [heading("Cluster", answer.value && h("p", h("code", answer.value.clusterId))), loaded(answer, overview)];
}

/** @param {Status} status */
function overview({ members, problems, notes, leader, term = "0", node, revision = "0", version, featureLevel }) {
  const voters = members.filter(({ isVoter }) => isVoter);
  const reachable = voters.filter(({ isReachable }) => isReachable).length;
  const spare = reachable - (Math.floor(voters.length / 2) + 1);
  const tolerance =
    spare < 0 ? "no quorum" : spare === 0 ? "tolerates no failure" : `tolerates the failure of ${spare}`;
  const troubled = troubledServices();
  const healthy =
    troubled?.length === 0
      ? empty("The cluster is healthy", "No member, worker or service needs attention.")
      : empty("No member and no worker needs attention");
  return [
    h(
      "div.tiles",
      tile("Leader", leader ? `node ${leader}` : "none", `term ${term}`),
      tile("Reachable voters", `${reachable} of ${voters.length}`, tolerance),
      tile("Revision", number(Number(revision)), `at node ${node}, which responded`),
      tile("Version", version, `feature level ${featureLevel}`),
    ),
    section("Problems", problems.length > 0 ? h("ul.problems", problems.map(problem)) : healthy),
    troubled && troubled.length > 0 && section("Services in trouble", servicesTable(troubled)),
    section("Members", membersTable(members)),
    notes.length > 0 &&
      section(
        "Notes",
        h(
          "ul.notes",
          notes.map((note) => h("li", sentence(note))),
        ),
      ),
  ];
}

/** @param {wire.Problem} problem */
function problem({ text, advice, subject }) {
  const link = subject && subjectHref(subject);
  return h(
    "li",
    h("strong", sentence(text)),
    advice && h("p", sentence(advice), link && [" ", h("a", { href: link }, "Show")]),
  );
}

/**
 * Members need no link, because they are on this page.
 * @param {NonNullable<wire.Problem["subject"]>} subject
 */
function subjectHref({ allocation, worker }) {
  if (allocation) return href("allocation", { name: allocation });
  return worker && href("worker", { name: worker });
}

/** @param {Member[]} members */
function membersTable(members) {
  /** @type {(cell: (member: Member) => Child) => (member: Member) => Child} */
  const ifReachable = (cell) => (member) => (member.isReachable ? cell(member) : "unknown");
  const hasSpare = members.some(({ spare, pending, isReachable }) => spare && !pending && isReachable);
  return table(members, ({ id }) => id, {
    Node: ({ id, name }) => (name ? `${id} (${name})` : id),
    State: ({ state, replacedInMs }) => [
      badge(state),
      replacedInMs && (hasSpare ? ` replaced in ${duration(Number(replacedInMs))}` : " no spare can replace it"),
    ],
    Role: ({ role, spare, pending }) => (pending ? "not joined yet" : spare ? "spare" : role),
    Address: ({ endpoint }) => endpoint,
    Applied: ifReachable(({ applied = "0" }) => number(Number(applied))),
    Lag: ifReachable(({ lag = "0" }) => `${number(Number(lag))} entries`),
    Version: ifReachable(({ version }) => version),
  });
}

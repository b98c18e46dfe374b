// The members of the cluster, and each problem with the next step.

import { h } from "../dom.js";
import { duration, number } from "../format.js";
import { status } from "../poll.js";
import { href } from "../route.js";
import { badge, empty, heading, loaded, section, sentence, table, tile } from "../widgets.js";

const PROBLEM_WORKERS = href("fleet", { show: "problems" });

/** The first pattern that matches the text of a problem selects its advice, and a link. */
const ADVICE = [
  [/ (is|are) LOST/, "Its allocations stay, because their programs may still run.", PROBLEM_WORKERS],
  [/ is unreachable/, "The cluster serves while a majority of the voters runs."],
  [/^new connections fail/, "Open connections keep working, but a node that restarts cannot reconnect."],
  [/^foreign process /, "It competes with the holder for the GPU. portwarden ends neither of them.", PROBLEM_WORKERS],
  [/^the agent of worker /, "Nothing that depends on this is freed meanwhile. The log of the agent has the details."],
  [/ (is|are) LINGERING/, "Check on the worker whether the program still runs, and end it there.", href("search")],
  [
    /^(GPU \d+ of worker|\d+ GPUs are quarantined)/,
    "Repair the GPU, or end the processes that hold no grant. The agent lifts its own quarantine once the GPU works.",
    PROBLEM_WORKERS,
  ],
  [/^no quorum/, "Programs continue, but nothing can change until a majority of the voters runs."],
  [/^no leader/, "An election takes a few seconds. If it lasts longer, check the network between the nodes."],
  [/ entries behind/, "The member catches up automatically. If the lag grows, check its disk and its network."],
  [/ (is|are) UNVERIFIED/, "First compare the programs on the worker with its allocations.", PROBLEM_WORKERS],
  [/disk space|disk nearly full/, "Free some space on the file system of the data directory."],
  [
    /^(range |\d+ ranges)/,
    "Stop programs that are no longer needed, or widen the range with `portwarden worker apply`.",
    href("fleet"),
  ],
  [/ in the queue for /, "The queue shows what the request waits for.", href("queue")],
  [
    /^drift/,
    "Compare `ss -lntup` on the worker with its allocations, and end the program that uses the wrong port.",
    href("fleet"),
  ],
];
const OTHER_ADVICE = "The logs of the nodes have the details, and `docs/guides/monitoring.md` has the procedures.";

export function clusterPage() {
  const answer = status();
  return [heading("Cluster", answer.value && h("p", h("code", answer.value.clusterId))), loaded(answer, overview)];
}

function overview({ members, problems, notes, leader, term = 0, node, revision = 0, version, featureLevel }) {
  const voters = members.filter(({ role }) => role === "voter");
  const reachable = voters.filter(({ state }) => state !== "unreachable").length;
  const spare = reachable - (Math.floor(voters.length / 2) + 1);
  const tolerance =
    spare < 0 ? "no quorum" : spare === 0 ? "tolerates no failure" : `tolerates the failure of ${spare}`;
  const healthy = empty("The cluster is healthy", "No member and no worker needs attention.");
  return [
    h(
      "div.tiles",
      tile("Leader", leader ? `node ${leader}` : "none", `term ${term}`),
      tile("Reachable voters", `${reachable} of ${voters.length}`, tolerance),
      tile("Revision", number(Number(revision)), `at node ${node}, which responded`),
      tile("Version", version, `feature level ${featureLevel}`),
    ),
    section("Problems", problems.length > 0 ? h("ul.problems", problems.map(problem)) : healthy),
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

function problem(text) {
  const [, advice, link] = ADVICE.find(([pattern]) => pattern.test(text)) ?? [null, OTHER_ADVICE];
  return h("li", h("strong", sentence(text)), h("p", sentence(advice), link && [" ", h("a", { href: link }, "Show")]));
}

function membersTable(members) {
  const ifReachable = (cell) => (member) => (member.state === "unreachable" ? "unknown" : cell(member));
  const hasSpare = members.some(({ spare, pending, state }) => spare && !pending && state !== "unreachable");
  return table(members, ({ id }) => id, {
    Node: ({ id, name }) => (name ? `${id} (${name})` : id),
    State: ({ state, replacedInMs }) => [
      badge(state),
      replacedInMs && (hasSpare ? ` replaced in ${duration(Number(replacedInMs))}` : " no spare can replace it"),
    ],
    Role: ({ role, spare, pending }) => (pending ? "not joined yet" : spare ? "spare" : role),
    Address: ({ endpoint }) => endpoint,
    Applied: ifReachable(({ applied = 0 }) => number(Number(applied))),
    Lag: ifReachable(({ lag = 0 }) => `${number(Number(lag))} entries`),
    Version: ifReachable(({ version }) => version),
  });
}

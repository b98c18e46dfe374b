// The changes that the console can make. Each one needs a confirmation in a dialog.
//
// A button appears only if the caller seems to have the right for it. The cluster makes the real decision.
//
// The calls are idempotent, so they also succeed if their object is gone. Each action therefore reads its object first,
// and reports what the cluster has responded.

import { call, itemsOf, listPages, Refusal, toError } from "./api.js";
import { h, patch, restoreFocus } from "./dom.js";
import { count } from "./format.js";
import { allocationsByWorker } from "./live.js";
import { toWorker } from "./messages.js";
import { ownerName } from "./owners.js";
import { status } from "./poll.js";
import { notice, sentence } from "./widgets.js";

/** @import { Allocation, Request, Worker } from "./messages.js" */
/** @import * as wire from "./wire.js" */

/**
 * @typedef {object} Action
 * @property {string} verb
 * @property {string} object
 * @property {string} effect The dialog explains the action with this text.
 * @property {(reason?: string) => Promise<string>} perform Returns the text that the page shows after a success.
 * @property {boolean} [hasReason] The dialog asks for a reason.
 */

const DONE_SHOWN_MS = 6000;

const dialog = Object.assign(document.createElement("dialog"), { id: "confirmation" });
const report = Object.assign(document.createElement("div"), { id: "report", role: "status" });
dialog.setAttribute("aria-labelledby", "question");
document.body.append(dialog, report);

/** @type {number | undefined} */
let reportTimer;

/**
 * The error of an action whose object is gone.
 * @param {string} fact
 */
const gone = (fact) => new Refusal({ code: "not_found", message: `${fact} Nothing was changed.` });

/** A cluster without TLS has no roles. */
function isOperator() {
  const { value } = status();
  return value !== undefined && [undefined, "operator", "admin"].includes(value.callerRole);
}

/**
 * A request does not show who in a team has made it.
 * @param {{ owner: string }} request
 */
function mayStopRequest({ owner }) {
  const { caller, callerRole = "reader" } = status().value ?? {};
  const mayBeOwn = !caller?.startsWith("unix:") || owner === caller || owner.startsWith("@");
  return isOperator() || (callerRole !== "reader" && mayBeOwn);
}

/** @param {Action} action */
function button(action) {
  const { verb, object } = action;
  return h(
    "button",
    { key: verb, type: "button", "aria-label": `${verb} ${object}`, onclick: () => ask(action) },
    verb,
  );
}

/** @param {Action} action */
function ask({ verb, object, effect, perform, hasReason }) {
  const opener = document.activeElement;
  /** @param {{ isBusy?: boolean, error?: string }} state */
  const show = ({ isBusy, error }) => {
    const buttons = h(
      "div.buttons",
      h("button", { type: "button", autofocus: !hasReason, disabled: isBusy, onclick: () => dialog.close() }, "Cancel"),
      h("button.primary", { disabled: isBusy }, verb),
    );
    const form = h(
      "form",
      { onsubmit: submit },
      h("h2", { id: "question" }, `${verb} ${object}?`),
      h("p", sentence(effect)),
      hasReason && h("label", h("span", "Reason (optional)"), h("input", { name: "reason", autocomplete: "off" })),
      h("div", { role: "alert" }, error && notice("bad", sentence(error))),
      buttons,
    );
    // Escape and the Back button close the dialog, but must not hide the result of a request in flight.
    dialog.oncancel = (event) => isBusy && event.preventDefault();
    window.onhashchange = () => isBusy || dialog.close();
    patch(dialog, [form]);
  };
  /** @param {Event} event */
  const submit = async (event) => {
    event.preventDefault();
    show({ isBusy: true });
    let done;
    try {
      done = await perform(dialog.querySelector("input")?.value);
    } catch (error) {
      // Without a response of the gateway, the request may still have arrived.
      show({ error: error instanceof Refusal ? error.message : `outcome unknown: ${toError(error).message}` });
      // The buttons lost the focus while they were disabled.
      return restoreFocus(dialog.querySelector("button"));
    }
    dialog.close();
    patch(report, [h("p", done)]);
    clearTimeout(reportTimer);
    reportTimer = setTimeout(() => patch(report, []), DONE_SHOWN_MS);
  };
  patch(dialog, []);
  show({});
  dialog.onclose = () => restoreFocus(opener);
  dialog.showModal();
}

/**
 * The cluster sends the token of an allocation only to callers that can change it.
 * @param {Allocation} allocation
 */
export function stopButton(allocation) {
  const { name, uid, token, stop } = allocation;
  /** @param {string} [reason] */
  const perform = async (reason) => {
    const listed = itemsOf(await listPages("Allocator/List", { namePrefix: name }), "allocations");
    if (!listed.some((held) => held.name === name && held.uid === uid)) throw gone(`${name} has already ended.`);
    const response = await call("Allocator/Stop", { name, token, reason });
    return response.allocation ? `${name} was asked to stop.` : `${name} has ended.`;
  };
  return (
    token &&
    (!stop || stop.cause === "UNLISTED") &&
    button({ verb: "Stop", object: name, effect: stopEffect(allocation), perform, hasReason: true })
  );
}

/** @param {Allocation} allocation */
function stopEffect({ owner, worker, holder, supervised, service }) {
  if (holder?.hold)
    return `This ends the hold of ${ownerName(owner)} on ${worker}. Its GPUs stay held while they are seen in use.`;
  const hasRun = supervised || holder?.run || holder?.job || holder?.handover;
  return [
    `This asks the program of ${ownerName(owner)} on ${worker} to end.`,
    hasRun
      ? "`portwarden run` sends it SIGTERM, and later SIGKILL."
      : "No `portwarden run` supervises it, so its owner or its scheduler must end it.",
    "It keeps its ports and GPUs until it has ended.",
    ...(service ? [`The scheduler of ${service} then starts another server, as long as it wants one.`] : []),
  ].join(" ");
}

/** @param {Request} request */
export function dequeueButton(request) {
  const { name, names, ticket, owner } = request;
  const perform = async () => {
    const listed = itemsOf(await listPages("Queue/List", { namePrefix: name }), "requests");
    if (!listed.some((waiting) => waiting.ticket === ticket)) throw gone(`${name} no longer waits.`);
    await call("Allocator/Stop", { name, token: ticket });
    return `${name} has left the queue.`;
  };
  return (
    mayStopRequest(request) &&
    button({
      verb: "Stop",
      object: names.join(", "),
      effect: `This takes the request of ${ownerName(owner)} out of the queue. It loses its place.`,
      perform,
    })
  );
}

/**
 * Takes a request or an allocation, and stops the array of which it is a job.
 * @param {Request | Allocation} job
 */
export function stopArrayButton(job) {
  const { array, owner } = job;
  return (
    array &&
    mayStopRequest(job) &&
    button({
      verb: "Stop array",
      object: array,
      effect: `This ends all running jobs of this array of ${ownerName(owner)}, and cancels all waiting ones, also those that are not in the queue yet.`,
      perform: (reason) => stopArray(array, reason),
      hasReason: true,
    })
  );
}

/**
 * @param {string} array
 * @param {string} [reason]
 */
async function stopArray(array, reason) {
  /** @param {wire.Request | wire.Allocation} job */
  const isInArray = ({ holder }) => holder?.job?.array === array;
  /**
   * @param {string} name
   * @param {string} [token]
   */
  const stop = (name, token) => call("Allocator/Stop", { name, token, reason, kind: "ARRAY" });

  // The last request leaves first, so that none gets the GPUs of another one.
  const requests = itemsOf(await listPages("Queue/List", { namePrefix: array }), "requests").filter(isInArray);
  for (const { names, ticket } of requests.toReversed()) {
    await stop(names[0], ticket).catch((error) => {
      // The request was granted meanwhile, so the next listing has it.
      if (error.code !== "failed_precondition") throw error;
    });
  }

  const held = itemsOf(await listPages("Allocator/List", { namePrefix: array }), "allocations").filter(isInArray);
  for (const { name, token } of held) await stop(name, token);

  if (requests.length + held.length === 0) throw gone(`No job of ${array} runs or is in the queue.`);
  return `The jobs of ${array} were asked to stop.`;
}

/** @type {[Worker["phase"], string, (worker: Worker) => string][]} */
const PHASE_CHANGES = [
  ["READY", "Uncordon", uncordonEffect],
  ["CORDONED", "Cordon", () => "The worker gets no new allocations. The existing ones continue."],
  ["DRAINING", "Drain", drainEffect],
];

/** @param {Worker} worker */
function uncordonEffect({ phase, phaseBefore }) {
  return `The worker gets new allocations again${phaseBefore ? `, once it is no longer ${phase.toLowerCase()}` : ""}.`;
}

/** @param {Worker} worker */
function drainEffect({ name }) {
  const services = (allocationsByWorker().get(name) ?? []).flatMap(({ service }) => service ?? []);
  const servers = [...Map.groupBy(services, String)].map(
    ([service, all]) => `${count(all.length, "server")} of ${service}`,
  );
  return [
    "The worker gets no new allocations.",
    `The servers of services are stopped here, and replaced on other workers. This worker has ${servers.join(", ") || "none now"}.`,
    "A server can stop before its replacement is ready. All other programs continue.",
  ].join(" ");
}

/**
 * A lost or unverified worker changes the phase to which it returns.
 * @param {Worker} worker
 */
export function phaseButtons(worker) {
  const { name, phase, phaseBefore = phase } = worker;
  const changes = PHASE_CHANGES.filter(([next]) => isOperator() && next !== phaseBefore);
  return changes.map(([next, verb, effect]) =>
    button({ verb, object: name, effect: effect(worker), perform: () => setPhase(name, next) }),
  );
}

/**
 * @param {string} name
 * @param {Worker["phase"]} next
 */
async function setPhase(name, next) {
  const { phase, phaseBefore } = (await call("Workers/SetPhase", { name, phase: next })).worker;
  return phaseBefore
    ? `${name} is still ${phase.toLowerCase()}. It will be ${phaseBefore.toLowerCase()} when it returns.`
    : `${name} is ${phase.toLowerCase()}.`;
}

/**
 * `target` has the field `ports` or `gpus` of the request, and `what` describes it.
 * @param {string} worker
 * @param {string} what
 * @param {{ ports?: number[], gpus?: number[] }} target
 */
export function liftButton(worker, what, target) {
  const perform = async () => {
    const { gpus, ranges } = toWorker((await call("Workers/Get", { name: worker })).worker);
    const isQuarantined =
      gpus.some(({ index, quarantine }) => quarantine && target.gpus?.includes(index)) ||
      ranges.some(({ quarantined }) => quarantined.some(({ number }) => target.ports?.includes(number)));
    if (!isQuarantined) throw gone(`The quarantine of ${what} on ${worker} has already ended.`);
    await call("Workers/LiftQuarantine", { worker, ...target });
    return `The quarantine of ${what} on ${worker} is lifted.`;
  };
  return (
    isOperator() &&
    button({
      verb: "Lift",
      object: `the quarantine of ${what} on ${worker}`,
      effect:
        "The cluster can then grant it again. Remove the cause first: if an agent still finds it, the quarantine returns.",
      perform,
    })
  );
}

// The changes that the console can make. Each one needs a confirmation in a dialog.
//
// A button appears only if the caller seems to have the right for it. The cluster makes the real decision.

import { call, itemsOf, listPages, Refusal, toError } from "./api.js";
import { h, patch } from "./dom.js";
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
 * @property {string} done The page shows this text after a success.
 * @property {(reason?: string) => Promise<unknown>} perform
 * @property {boolean} [hasReason] The dialog asks for a reason.
 */

const DONE_SHOWN_MS = 6000;

const dialog = Object.assign(document.createElement("dialog"), { id: "confirmation" });
const report = Object.assign(document.createElement("div"), { id: "report", role: "status" });
dialog.setAttribute("aria-labelledby", "question");
document.body.append(dialog, report);

/** @type {number | undefined} */
let reportTimer;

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
function ask({ verb, object, effect, done, perform, hasReason }) {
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
    try {
      await perform(dialog.querySelector("input")?.value);
    } catch (error) {
      // Without a response of the gateway, the request may still have arrived.
      return show({ error: error instanceof Refusal ? error.message : `outcome unknown: ${toError(error).message}` });
    }
    dialog.close();
    patch(report, [h("p", done)]);
    clearTimeout(reportTimer);
    reportTimer = setTimeout(() => patch(report, []), DONE_SHOWN_MS);
  };
  patch(dialog, []);
  show({});
  dialog.showModal();
}

/**
 * The cluster sends the token of an allocation only to callers that can change it.
 * @param {Allocation} allocation
 */
export function stopButton({ name, token, owner, worker, stop }) {
  return (
    token &&
    (!stop || stop.cause === "UNLISTED") &&
    button({
      verb: "Stop",
      object: name,
      effect: `This asks the program of ${ownerName(owner)} on ${worker} to end. \`portwarden run\` sends it SIGTERM, and later SIGKILL. It keeps its ports and GPUs until it has ended.`,
      done: `${name} was asked to stop.`,
      perform: (reason) => call("Allocator/Stop", { name, token, reason }),
      hasReason: true,
    })
  );
}

/** @param {Request} request */
export function dequeueButton(request) {
  const { name, names, ticket, owner } = request;
  return (
    mayStopRequest(request) &&
    button({
      verb: "Stop",
      object: names.join(", "),
      effect: `This takes the request of ${ownerName(owner)} out of the queue. It loses its place.`,
      done: `${name} has left the queue.`,
      perform: () => call("Allocator/Stop", { name, token: ticket }),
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
      done: `The jobs of ${array} were asked to stop.`,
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
  const requests = itemsOf(await listPages("Queue/List", { namePrefix: array }), "requests");
  for (const { names, ticket } of requests.filter(isInArray).reverse()) {
    await stop(names[0], ticket).catch((error) => {
      // The request was granted meanwhile, so the next listing has it.
      if (error.code !== "failed_precondition") throw error;
    });
  }

  const allocations = itemsOf(await listPages("Allocator/List", { namePrefix: array }), "allocations");
  for (const { name, token } of allocations.filter(isInArray)) await stop(name, token);
}

/** @type {[Worker["phase"], string, string][]} */
const PHASE_CHANGES = [
  ["READY", "Uncordon", "The worker gets new allocations again."],
  ["CORDONED", "Cordon", "The worker gets no new allocations. The existing ones continue."],
  ["DRAINING", "Drain", "The worker gets no new allocations, and is marked to become empty. This stops no program."],
];

/**
 * A lost or unverified worker changes the phase to which it returns.
 * @param {Worker} worker
 */
export function phaseButtons({ name, phase, phaseBefore = phase }) {
  const changes = PHASE_CHANGES.filter(([next]) => isOperator() && next !== phaseBefore);
  return changes.map(([next, verb, effect]) =>
    button({
      verb,
      object: name,
      effect,
      done: `${name} is set to ${next.toLowerCase()}.`,
      perform: () => call("Workers/SetPhase", { name, phase: next }),
    }),
  );
}

/**
 * `target` has the field `ports` or `gpus` of the request, and `what` describes it.
 * @param {string} worker
 * @param {string} what
 * @param {{ ports?: number[], gpus?: number[] }} target
 */
export function liftButton(worker, what, target) {
  return (
    isOperator() &&
    button({
      verb: "Lift",
      object: `the quarantine of ${what} on ${worker}`,
      effect:
        "The cluster can then grant it again. Remove the cause first: if an agent still finds it, the quarantine returns.",
      done: `The quarantine of ${what} on ${worker} is lifted.`,
      perform: () => call("Workers/LiftQuarantine", { worker, ...target }),
    })
  );
}

// Small parts that several pages use.

import { h, valueOf } from "./dom.js";
import { age, number, percent, time } from "./format.js";
import { currentRoute, href, hrefWith, replaceRoute } from "./route.js";

/** @import { Child, Props, View } from "./dom.js" */
/** @import { Allocation, HistoryRecord } from "./messages.js" */
/** @import { Coverage, Polled } from "./poll.js" */

/**
 * Maps each title to a function that returns the cell of an item, or to false if the table omits that column.
 * @template Item
 * @typedef {Record<string, ((item: Item) => Child) | false>} Columns
 */

/** A list shows this number of items at first, and as many more after each click. */
const ITEMS_SHOWN = 100;

/** @type {Record<string, string[]>} */
const TONES = {
  good: ["READY", "ACTIVE", "COMPLETE", "leader"],
  warning: ["CORDONED", "DRAINING", "UNVERIFIED", "UNKNOWN", "STOPPING", "STUCK", "ABANDONED", "candidate"],
  bad: ["LOST", "UNREACHABLE", "UNHEALTHY", "DEGRADED", "unreachable"],
};

/**
 * Shows the phase of a worker, or the state of an allocation, a service or a member.
 * @param {string} state
 */
export function badge(state) {
  const tone = Object.keys(TONES).find((tone) => TONES[tone].includes(state));
  return h("span.badge", { class: tone }, state.toLowerCase());
}

/**
 * Completes the badge of an unhealthy allocation with the age of its mark.
 * @param {Allocation} allocation
 */
export const unhealthyAge = ({ state, unhealthy }) =>
  state === "UNHEALTHY" && unhealthy && h("small", ` for ${age(unhealthy.atMs)}`);

/** @param {Allocation} allocation */
export const allocationBadge = ({ state }) => badge(state);
/** @param {string} name */
export const workerLink = (name) => h("a", { href: href("worker", { name }) }, name);
/** @param {{ name: string }} allocation */
export const allocationLink = ({ name }) => h("a", { href: href("allocation", { name }) }, name);
/**
 * A name can have several records, which differ in their uid. The time makes the query cheap.
 * @param {HistoryRecord} record
 */
export const recordHref = ({ name, uid, grantedAtMs }) => href("allocation", { name, uid, at: grantedAtMs });
/** @param {string[]} labels */
export const labelLinks = (labels) => labels.map((q) => h("a.label", { href: href("search", { q }) }, q));

/**
 * Shows a name in one line. If the line is too short, the start of the name shrinks first.
 * @param {string} name
 * @param {string} end The part that tells the name from its neighbours.
 */
export const shortened = (name, end = name) =>
  h("span.shortened", h("span", name.slice(0, -end.length)), h("span", end));

/**
 * Shows a message of the cluster. Its parts in backticks are commands.
 * @param {string} text
 */
export const sentence = (text) => text.split("`").map((part, at) => (at % 2 ? h("code", part) : part));

/** @type {(title: string, ...rest: Child[]) => View} */
export const heading = (title, ...rest) => h("div.heading", h("h1", { tabindex: -1 }, title), rest);
/** @type {(title: string, ...content: Child[]) => View} */
export const section = (title, ...content) => h("section.panel", { key: title }, h("h2", title), content);
/** @type {(tone: string, ...content: Child[]) => View} */
export const notice = (tone, ...content) => h("p.notice", { class: tone }, content);
/** @type {(title: string, hint?: string) => View} */
export const empty = (title, hint = "") => h("div.empty", h("strong", title), h("p", sentence(hint)));
/** @type {(part: number, whole: number, tone?: string | false) => View} */
export const meter = (part, whole, tone) =>
  h("span.meter", { class: tone }, h("i", { style: { width: percent(part, whole) } }));

/**
 * @param {string} title
 * @param {Child} value
 * @param {Child} detail
 * @param {string} [link]
 */
export function tile(title, value, detail, link) {
  return h(link ? "a.tile" : "div.tile", { href: link }, h("span", title), h("strong", value), h("small", detail));
}

/**
 * Shows pairs of a name and a value, without those whose value is empty.
 * @param {Record<string, Child>} pairs
 */
export function facts(pairs) {
  const known = Object.entries(pairs).filter(([, value]) => (Array.isArray(value) ? value.length > 0 : value));
  return h(
    "dl.facts",
    known.map(([name, value]) => [h("dt", name), h("dd", value)]),
  );
}

/**
 * Shows the value of a poll with `show`, or why there is none.
 * @template Value
 * @param {Polled<Value>} polled
 * @param {(value: Value) => Child} show
 */
export function loaded({ value, error }, show) {
  if (error) return notice("bad", "Unknown: ", sentence(error.message));
  return value ? show(value) : h("p.loading", "Loading…");
}

/**
 * Warns that an answer of the history may lack records.
 * @param {Coverage} coverage
 */
export function gapNotice({ gapUntilMs, clockGap, isCut }) {
  const gap =
    gapUntilMs !== undefined &&
    `The history has a gap: allocations that ended before ${time(gapUntilMs)} may be missing. `;
  const step =
    clockGap &&
    `A clock was stepped or is wrong: times are uncertain from ${time(clockGap.fromMs)} to ${time(clockGap.untilMs)}. `;
  const cut = isCut && "The period has too many records, so the oldest are missing. Choose a shorter one, or a filter.";
  return (gap || step || cut) && notice("warning", gap, step, cut);
}

/**
 * Shows the first items with `show`, and a link to more.
 * @template Item
 * @param {Item[]} items
 * @param {(first: Item[]) => Child} show
 */
export function limited(items, show, step = ITEMS_SHOWN) {
  const more = Number(currentRoute().params.more) || 0;
  const shown = step * (more + 1);
  const link = h("a", { href: hrefWith({ more: more + 1 }) }, "Show more");
  return [
    show(items.slice(0, shown)),
    items.length > shown && h("p.more", `${number(shown)} of ${number(items.length)} · `, link),
  ];
}

/**
 * Shows items as rows.
 * @template Item
 * @param {Item[]} items
 * @param {(item: Item) => string} keyOf
 * @param {Columns<Item>} columns
 */
export function table(items, keyOf, columns) {
  const shown = Object.entries(columns).flatMap(([title, cell]) => (cell ? [{ title, cell }] : []));
  /** @param {Item} item */
  const row = (item) =>
    h(
      "tr",
      { key: keyOf(item) },
      shown.map(({ title, cell }) => h("td", { "data-title": title }, h("div", cell(item)))),
    );
  const head = h(
    "thead",
    h(
      "tr",
      shown.map(({ title }) => h("th", { scope: "col" }, title)),
    ),
  );
  return limited(items, (first) =>
    h("table", { style: { "--columns": shown.length } }, head, h("tbody", first.map(row))),
  );
}

/**
 * Shows the controls for the parameters of a page, and a link that resets them.
 * @param {...Child} controls
 */
export function filters(...controls) {
  const { page, params } = currentRoute();
  return h("div.filters", controls, Object.keys(params).length > 0 && h("a", { href: href(page) }, "Reset"));
}

/**
 * Returns the properties of a control that shows and changes one parameter of the URL.
 * @param {string} name
 * @param {string} event
 */
function bound(name, event) {
  /** @param {Event} changed */
  const change = (changed) => replaceRoute(hrefWith({ [name]: valueOf(changed), more: "" }));
  return { name, value: currentRoute().params[name] ?? "", [event]: change };
}

/**
 * With `event` "onchange", the parameter changes only when the input is complete.
 * @param {string} title
 * @param {string} name
 * @param {Props} props
 */
export function textFilter(title, name, props = {}, event = "oninput") {
  return h("label", h("span", title), h("input", { autocomplete: "off", ...props, ...bound(name, event) }));
}

/**
 * `options` has pairs of a value and its text. The value "" is the default.
 * @param {string} title
 * @param {string} name
 * @param {string[][]} options
 */
export function choiceFilter(title, name, options) {
  const props = bound(name, "onchange");
  const all = new Map(options.map(([value, text]) => [value, text]));
  if (!all.has(props.value)) all.set(props.value, props.value);
  return h(
    "label",
    h("span", title),
    h(
      "select",
      props,
      [...all].map(([value, text]) => h("option", { key: `=${value}`, value }, text)),
    ),
  );
}

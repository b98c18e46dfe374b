// The web console: the frame around the pages, and the loop that draws them.
//
// A page is a function from the parameters of the URL to a description of elements (dom.js). It reads the workers and
// allocations from live.js, and all other data from poll.js. The whole page is described again after each change, and
// once a second. The files need no build step.

import { takeSecret, toError } from "./api.js";
import { h, patch, restoreFocus, valueOf } from "./dom.js";
import { exactTime } from "./format.js";
import { connection, follow, live } from "./live.js";
import { ownerName } from "./owners.js";
import { allocationPage } from "./pages/allocation.js";
import { clusterPage } from "./pages/cluster.js";
import { fleetPage } from "./pages/fleet.js";
import { historyPage } from "./pages/history.js";
import { queuePage } from "./pages/queue.js";
import { searchPage } from "./pages/search.js";
import { servicePage, servicesPage } from "./pages/services.js";
import { workerPage } from "./pages/worker.js";
import { forgetPolls, isStatusLate, status, troubledServices, withPolls } from "./poll.js";
import { currentRoute, href, replaceRoute } from "./route.js";
import { empty, heading, notice, sentence } from "./widgets.js";

/** @import { Child } from "./dom.js" */
/** @import { Params, Route } from "./route.js" */

/** @typedef {{ show: (params: Params) => Child, tab?: string, parent?: string }} Page */

const REDRAW_INTERVAL_MS = 1000;
/** The pause between two draws is at least this many times the duration of the last one. */
const PAUSE_FACTOR = 5;
const PAUSE_MIN_MS = 100;

/**
 * Each page has the title of its tab, or the name of the page whose tab it belongs to.
 * @type {Map<string, Page>}
 */
const PAGES = new Map([
  ["fleet", { show: fleetPage, tab: "Fleet" }],
  ["services", { show: servicesPage, tab: "Services" }],
  ["search", { show: searchPage, tab: "Allocations" }],
  ["queue", { show: queuePage, tab: "Queue" }],
  ["history", { show: historyPage, tab: "History" }],
  ["cluster", { show: clusterPage, tab: "Cluster" }],
  ["worker", { show: workerPage, parent: "fleet" }],
  ["service", { show: servicePage, parent: "services" }],
  ["allocation", { show: allocationPage, parent: "search" }],
]);

/** @param {Route} route */
function header(route) {
  const { problems = [], caller, callerRole } = status().value ?? {};
  const role = caller?.startsWith("unix:") && callerRole === "scheduler" ? "user" : callerRole;
  const current = PAGES.get(route.page)?.parent ?? route.page;
  /** @type {Record<string, [string, unknown[]]>} */
  const counters = { cluster: ["Problems", problems], services: ["Services in trouble", troubledServices() ?? []] };
  /** @param {[string, unknown[]]} counted */
  const counter = ([title, items] = ["", []]) =>
    items.length > 0 && [" ", h("span.badge.warning", { title }, items.length)];
  /** @param {[string, Page]} entry */
  const link = ([page, { tab }]) =>
    tab && h("a", { href: href(page), "aria-current": page === current && "page" }, tab, counter(counters[page]));
  const tone = { Live: "good", Connecting: undefined, Offline: "bad" }[connection()];
  return h(
    "header.top",
    h("a.brand", { href: href("fleet") }, h("img", { src: "icon.svg", alt: "" }), "portwarden"),
    h("nav", { "aria-label": "Pages" }, [...PAGES].map(link)),
    searchField(route),
    h(
      "div.session",
      caller && h("span.caller", { title: caller }, `${ownerName(caller)} (${role})`),
      h("span.connection", { class: tone }, connection()),
    ),
  );
}

/** @param {Route} route */
function searchField({ page, params }) {
  /** @param {Event} event */
  const oninput = (event) => {
    // The browser's Back button returns to the page on which the search began.
    if (page !== "search") history.pushState(null, "", href("search"));
    replaceRoute(href("search", { q: valueOf(event) }));
  };
  const value = page === "search" ? (params.q ?? "") : "";
  const props = { id: "search", type: "search", "aria-label": "Search", "aria-keyshortcuts": "/", autocomplete: "off" };
  return h(
    "div.search",
    { role: "search" },
    h("input", { ...props, placeholder: "Search port, address, name or label", value, oninput }),
  );
}

/** @param {Route} route */
function content({ page, params }) {
  const { show } = PAGES.get(page) ?? {};
  if (!show) return [heading("Not found"), empty("The console has no such page", "Choose one of the pages above.")];
  // The status does not need a leader, and helps most when there is none.
  if (live.currentAtMs || (page === "cluster" && status().value)) return showSafely(show, params);
  if (!live.error) return [heading("Connecting"), h("p.loading", "Loading…")];
  return [heading("Not connected"), empty("The console cannot read the cluster", live.error.message)];
}

/**
 * An exception must not end the loop, because the last page would stay and look current.
 * @param {Page["show"]} show
 * @param {Params} params
 */
function showSafely(show, params) {
  try {
    return show(params);
  } catch (error) {
    reportError(error);
    return [heading("Error"), empty("The console cannot show this page", toError(error).message)];
  }
}

/** @param {Route} route */
function view(route) {
  const reason = live.error?.message ?? "waiting for a node that reaches the leader";
  const warning =
    live.currentAtMs > 0 &&
    connection() === "Offline" &&
    notice(
      "bad",
      h("strong", "No connection to the cluster."),
      ` The data is from ${exactTime(live.currentAtMs)}. Retrying: `,
      sentence(reason),
    );
  // The status is also available from a node without a quorum.
  const isStale = route.page === "cluster" ? isStatusLate() : connection() !== "Live";
  const page = h("div.page", { key: `${route.page} ${route.params.name}`, class: isStale && "stale" }, content(route));
  return [header(route), h("main", h("div.alert", { role: "alert" }, warning), page)];
}

/**
 * Returns an element that every page has.
 * @param {string} selector
 */
const find = (selector) => /** @type {HTMLElement} */ (document.querySelector(selector));

/** @type {number | undefined} */
let timer;
let timerAtMs = Infinity;
let earliestDrawMs = 0;

function draw() {
  const startMs = performance.now();
  const focused = document.activeElement;
  withPolls(() => patch(find("#app"), view(currentRoute())), drawSoon);
  // An element loses the focus when it is moved or removed.
  if (document.activeElement !== focused) restoreFocus(focused);
  document.title = `${find("h1").textContent} · portwarden`;
  const endMs = performance.now();
  earliestDrawMs = endMs + Math.max(PAUSE_MIN_MS, PAUSE_FACTOR * (endMs - startMs));
  timerAtMs = Infinity;
  drawSoon(REDRAW_INTERVAL_MS);
}

function drawSoon(delayMs = 0) {
  const atMs = Math.max(performance.now() + delayMs, earliestDrawMs);
  if (atMs >= timerAtMs) return;
  clearTimeout(timer);
  timerAtMs = atMs;
  timer = setTimeout(() => document.hidden || draw(), atMs - performance.now());
}

/** @type {Element | undefined} */
let shownPage;

/** Draws another view. A new page starts at its top, where the keyboard continues too. */
function navigate() {
  takeSecret();
  draw();
  const page = find(".page");
  if (shownPage && page !== shownPage) {
    scrollTo(0, 0);
    if (document.activeElement?.id !== "search") find("h1").focus({ preventScroll: true });
  }
  shownPage = page;
}

/** @type {AbortController | undefined} */
let following;

/** A hidden tab closes its watch, because a browser opens only six connections to the console for all tabs. */
function followWhileVisible() {
  following?.abort();
  forgetPolls();
  if (document.hidden) return;
  following = new AbortController();
  follow(following.signal, drawSoon);
  draw();
}

addEventListener("hashchange", navigate);
addEventListener("visibilitychange", followWhileVisible);
addEventListener("keydown", (event) => {
  if (event.key !== "/" || (event.target instanceof Element && event.target.matches("input, select"))) return;
  event.preventDefault();
  find("#search").focus();
});
takeSecret();
followWhileVisible();
navigate();

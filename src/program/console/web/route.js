// The page and its filters are in the fragment of the URL, as in `#/fleet?owner=unix:alice`. So every view has a link.

/** @typedef {Record<string, string | undefined>} Params */
/** @typedef {{ page: string, params: Params }} Route */

/**
 * Returns the name of the current page, and its parameters.
 * @returns {Route}
 */
export function currentRoute() {
  const [, page, query] = location.hash.match(/^#?\/?([^?]*)\??(.*)/) ?? [];
  return { page: page || "fleet", params: Object.fromEntries(new URLSearchParams(query)) };
}

/**
 * Returns the link to a page. Empty parameters are left out.
 * @param {string} page
 * @param {Record<string, string | number | undefined>} params
 */
export function href(page, params = {}) {
  const pairs = Object.entries(params).map(([name, value]) => [name, String(value ?? "")]);
  const query = new URLSearchParams(pairs.filter(([, value]) => value !== ""));
  return `#/${page}${query.size ? `?${query}` : ""}`;
}

/**
 * Returns the link to the current page, with some parameters changed.
 * @param {Record<string, string | number | undefined>} changes
 */
export function hrefWith(changes) {
  const { page, params } = currentRoute();
  return href(page, { ...params, ...changes });
}

/**
 * Goes to a link without a new entry in the browser's history, as for each letter of a search.
 * @param {string} link
 */
export function replaceRoute(link) {
  history.replaceState(null, "", link);
  dispatchEvent(new HashChangeEvent("hashchange"));
}

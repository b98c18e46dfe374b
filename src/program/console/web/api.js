// Calls the API through the gateway of `portwarden ui`.

/** @import * as wire from "./wire.js" */

/** Some bytes arrive at least every 5 s in a watch, and the gateway has a timeout for calls. This catches a dead tunnel. */
const SILENCE_TIMEOUT_MS = 30_000;

/**
 * The secret from the link. It is stored once it has worked, so that a link from another page cannot replace it.
 * @type {string | undefined}
 */
let offeredSecret;

/** Takes the secret out of the URL, so that the links to views can be shared. */
export function takeSecret() {
  const secret = location.hash.match(/^#secret=(\w*)/)?.[1];
  if (secret === undefined) return;
  offeredSecret = secret;
  history.replaceState(null, "", "#/fleet");
}

/**
 * @param {string} method
 * @param {object} request
 * @param {AbortSignal} signal
 */
async function post(method, request, signal) {
  // Unlike cookies, localStorage is separate for each port.
  const secret = offeredSecret ?? localStorage.getItem("secret");
  const headers = { Authorization: `Bearer ${secret}`, "Content-Type": "application/json" };
  const options = { method: "POST", headers, body: JSON.stringify(request), signal };
  const response = await fetch(`portwarden.v1.${method}`, options).catch(() => {
    throw new Error("no response from `portwarden ui`: check that it still runs, and the SSH tunnel too");
  });
  if (secret === offeredSecret) {
    if (response.ok) localStorage.setItem("secret", offeredSecret);
    if (response.ok || response.status === 401) offeredSecret = undefined;
  }
  if (!response.ok) throw new Refusal(await response.json());
  return response;
}

/** An error response of the gateway. */
export class Refusal extends Error {
  /** @param {{ code: string, message: string }} response */
  constructor({ code, message }) {
    super(message);
    this.code = code;
  }
}

/** @param {unknown} thrown */
export const toError = (thrown) => (thrown instanceof Error ? thrown : new Error(String(thrown)));

/**
 * Calls a unary method, such as "Cluster/Status". The error is a `Refusal` if the gateway has responded.
 * @template {keyof wire.Methods} Method
 * @param {Method} method
 * @param {wire.Methods[Method]["request"]} request
 * @returns {Promise<wire.Methods[Method]["response"]>}
 */
export async function call(method, request) {
  return (await post(method, request, AbortSignal.timeout(SILENCE_TIMEOUT_MS))).json();
}

/**
 * Returns the pages of a listing. It ends early, with a `nextPageToken` in its last page, once `isEnough(pages)`.
 * @template {keyof wire.Listings} Method
 * @param {Method} method
 * @param {wire.Methods[Method]["request"]} request
 * @param {(pages: wire.Methods[Method]["response"][]) => boolean} isEnough
 */
export async function listPages(method, request, isEnough = () => false) {
  /** @type {wire.Methods[Method]["response"][]} */
  const pages = [];
  do pages.push(await call(method, { ...request, pageToken: pages.at(-1)?.nextPageToken }));
  while (pages.at(-1)?.nextPageToken && !isEnough(pages));
  return pages;
}

/**
 * Joins a repeated field of all pages.
 * @template Page
 * @template {keyof Page} Field
 * @param {Page[]} pages
 * @param {Field} field
 */
export const itemsOf = (pages, field) =>
  /** @type {NonNullable<Page[Field]>} */ (pages.flatMap((page) => page[field] ?? []));

/**
 * Yields each `WatchResponse` from a revision on. It ends only with an error.
 * @param {number} fromRevision
 * @param {AbortSignal} stopped
 * @returns {AsyncGenerator<wire.WatchResponse>}
 */
export async function* watch(fromRevision, stopped) {
  const ended = new AbortController();
  const restartTimer = () =>
    setTimeout(() => ended.abort(new Error("`portwarden ui` sends nothing")), SILENCE_TIMEOUT_MS);
  let timer = restartTimer();
  try {
    const response = await post("Allocator/Watch", { fromRevision }, AbortSignal.any([stopped, ended.signal]));
    const body = /** @type {NonNullable<Response["body"]>} */ (response.body);
    const reader = body.pipeThrough(new TextDecoderStream()).getReader();
    let rest = "";
    for (let part = await reader.read(); !part.done; part = await reader.read()) {
      clearTimeout(timer);
      timer = restartTimer();
      const lines = (rest + part.value).split("\n");
      rest = lines.pop() ?? "";
      for (const message of lines.map((line) => JSON.parse(line))) {
        if (message.code) throw new Refusal(message);
        yield message;
      }
    }
    throw new Error("`portwarden ui` has closed the connection");
  } finally {
    clearTimeout(timer);
    ended.abort();
  }
}

// Calls the API through the gateway of `portwarden ui`.

/** Some bytes arrive at least every 5 s in a watch, and the gateway has a timeout for calls. This catches a dead tunnel. */
const SILENCE_TIMEOUT_MS = 30_000;

/** The secret from the link. It is stored once it has worked, so that a link from another page cannot replace it. */
let offeredSecret;

/** Takes the secret out of the URL, so that the links to views can be shared. */
export function takeSecret() {
  const secret = location.hash.match(/^#secret=(\w*)/)?.[1];
  if (secret === undefined) return;
  offeredSecret = secret;
  history.replaceState(null, "", "#/fleet");
}

async function post(method, request, signal) {
  // Unlike cookies, localStorage is separate for each port.
  const secret = offeredSecret ?? localStorage.getItem("secret");
  const headers = { Authorization: `Bearer ${secret}`, "Content-Type": "application/json" };
  const options = { method: "POST", headers, body: JSON.stringify(request), signal };
  const response = await fetch(`portwarden.v1.${method}`, options).catch(() => {
    throw new Error("no response from `portwarden ui`: check that it still runs, and the SSH tunnel too");
  });
  if (secret === offeredSecret) {
    if (response.ok) localStorage.setItem("secret", secret);
    if (response.ok || response.status === 401) offeredSecret = undefined;
  }
  if (!response.ok) throw refusal(await response.json());
  return response;
}

function refusal({ code, message }) {
  return Object.assign(new Error(message), { code });
}

/** Calls a unary method, such as "Cluster/Status". An error has a `code` if the gateway has responded. */
export async function call(method, request = {}) {
  return (await post(method, request, AbortSignal.timeout(SILENCE_TIMEOUT_MS))).json();
}

/** Returns the pages of a listing. It ends early, with a `nextPageToken` in its last page, once `isEnough(pages)`. */
export async function listPages(method, request = {}, isEnough = () => false) {
  const pages = [];
  do pages.push(await call(method, { ...request, pageToken: pages.at(-1)?.nextPageToken }));
  while (pages.at(-1).nextPageToken && !isEnough(pages));
  return pages;
}

/** Joins a repeated field of all pages. */
export const itemsOf = (pages, field) => pages.flatMap((page) => page[field] ?? []);

/** Yields each `WatchResponse` from a revision on. It ends only with an error. */
export async function* watch(fromRevision, stopped) {
  const ended = new AbortController();
  const restartTimer = () =>
    setTimeout(() => ended.abort(new Error("`portwarden ui` sends nothing")), SILENCE_TIMEOUT_MS);
  let timer = restartTimer();
  try {
    const response = await post("Allocator/Watch", { fromRevision }, AbortSignal.any([stopped, ended.signal]));
    const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
    let rest = "";
    for (let part = await reader.read(); !part.done; part = await reader.read()) {
      clearTimeout(timer);
      timer = restartTimer();
      const lines = (rest + part.value).split("\n");
      rest = lines.pop();
      for (const message of lines.map((line) => JSON.parse(line))) {
        if (message.code) throw refusal(message);
        yield message;
      }
    }
    throw new Error("`portwarden ui` has closed the connection");
  } finally {
    clearTimeout(timer);
    ended.abort();
  }
}

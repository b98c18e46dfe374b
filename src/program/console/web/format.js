// Numbers, sizes and times as text.

export const MINUTE_MS = 60_000;
export const HOUR_MS = 60 * MINUTE_MS;
export const DAY_MS = 24 * HOUR_MS;

const NUMBER = new Intl.NumberFormat("en", { maximumFractionDigits: 1 });
/** @type {Intl.DateTimeFormatOptions} */
const CLOCK = { hour: "2-digit", minute: "2-digit", hourCycle: "h23" };
/** @type {Intl.DateTimeFormatOptions} */
const DAY = { month: "short", day: "numeric" };
/** @param {number} ms */
const zoneOffsetMs = (ms) => -new Date(ms).getTimezoneOffset() * MINUTE_MS;

/**
 * Returns the Unix times at which the browser's time zone shows a local time, which is given as if it were UTC.
 * There are two in the hour that daylight saving time repeats, and none in the hour that it skips.
 * @param {number} localMs
 */
export function occurrences(localMs) {
  const offsets = new Set([localMs - DAY_MS, localMs + DAY_MS].map(zoneOffsetMs));
  return [...offsets].map((offsetMs) => localMs - offsetMs).filter((ms) => ms + zoneOffsetMs(ms) === localMs);
}

/**
 * A local time that occurs twice gets its offset: "02:30 GMT+2".
 * @param {Intl.DateTimeFormatOptions} options
 * @returns {(ms: number) => string}
 */
function formatter(options) {
  const plain = new Intl.DateTimeFormat("en", options);
  const withOffset = new Intl.DateTimeFormat("en", { ...options, timeZoneName: "shortOffset" });
  return (ms) => (occurrences(ms + zoneOffsetMs(ms)).length > 1 ? withOffset : plain).format(ms);
}

/** These functions take a Unix time in milliseconds, and use the time zone of the browser. */
export const clock = formatter(CLOCK);
export const day = formatter(DAY);
export const time = formatter({ ...DAY, ...CLOCK });
export const exactTime = formatter({ ...DAY, ...CLOCK, second: "2-digit" });

/** Compares names with numbers in them, so that gpu2 is before gpu10. */
export const compare = new Intl.Collator("en", { numeric: true }).compare;
/** @type {(a: { name: string }, b: { name: string }) => number} */
export const byName = (a, b) => compare(a.name, b.name);

/** @type {<Item>(items: Item[], value: (item: Item) => number) => number} */
export const sum = (items, value) => items.reduce((total, item) => total + value(item), 0);
/** @param {number} value */
export const number = (value) => NUMBER.format(value < 10 ? value : Math.round(value));
/** @type {(value: number, noun: string) => string} */
export const count = (value, noun) => `${number(value)} ${noun}${value === 1 ? "" : "s"}`;
/** @param {number} bytes */
export const gib = (bytes) => number(bytes / 2 ** 30);
/** @type {(part: number, whole: number) => string} */
export const percent = (part, whole) => `${whole > 0 ? Math.min((100 * part) / whole, 100).toFixed(4) : 0}%`;

/**
 * Rounds down to the largest unit: "45 s", "3 h".
 * @param {number} ms
 */
export function duration(ms) {
  if (ms < MINUTE_MS) return `${Math.max(Math.floor(ms / 1000), 0)} s`;
  if (ms < 2 * HOUR_MS) return `${Math.floor(ms / MINUTE_MS)} min`;
  return ms < 2 * DAY_MS ? `${Math.floor(ms / HOUR_MS)} h` : `${Math.floor(ms / DAY_MS)} d`;
}

/**
 * Marks an upper bound: "≤ 3 min".
 * @param {boolean | undefined} isUpperBound
 * @param {string} text
 */
export const atMost = (isUpperBound, text) => (isUpperBound ? `≤ ${text}` : text);

/**
 * The time from a grant to its end. It is unknown if the clock has stepped back to a time before the grant.
 * @param {number} fromMs
 * @param {number} untilMs
 * @param {boolean} [isUpperBound]
 */
export const heldFor = (fromMs, untilMs, isUpperBound) =>
  untilMs < fromMs ? "an unknown time" : atMost(isUpperBound, duration(untilMs - fromMs));

/** @param {number} sinceMs */
export const age = (sinceMs) => duration(Date.now() - sinceMs);
/** @param {number} atMs */
export const timeUntil = (atMs) => duration(atMs - Date.now());

/**
 * Joins consecutive numbers: "0–3, 6".
 * @param {number[]} numbers
 */
export function spans(numbers) {
  /** @type {{ first: number, last: number }[]} */
  const runs = [];
  for (const value of numbers.toSorted((a, b) => a - b)) {
    const run = runs.at(-1);
    if (run && run.last >= value - 1) run.last = value;
    else runs.push({ first: value, last: value });
  }
  return runs.map(({ first, last }) => (first === last ? first : `${first}–${last}`)).join(", ");
}

/**
 * Lists the GPUs of an allocation or a record: "#0–3, #6". Without the "#", an index would read as a count.
 * @param {{ gpus: { index: number }[] }} holder
 */
export const gpuIndexes = ({ gpus }) => spans(gpus.map(({ index }) => index)).replace(/(^| )(?=\d)/g, "$1#");

/**
 * Returns the numbers of the ports of an allocation or a record.
 * @param {{ ports: { number: number, count?: number }[] }} holder
 */
export function portNumbers({ ports }) {
  return ports.flatMap(({ number, count = 1 }) => Array.from({ length: count }, (_, at) => number + at));
}

/**
 * Maps each name to its end, without the words that begin another name too. Beside "llm-2", the end of "llm-3" is "3".
 * @param {string[]} names
 */
export function distinctEnds(names) {
  const sorted = [...new Set(names)].sort(compare);
  const words = sorted.map((name) => name.match(/(\d+|[A-Z]?[a-z]+|.)[-._:/ ]*/g) ?? [name]);
  /** @type {(own: string[], at: number) => string} */
  const end = (own, at) => {
    /** @param {string[]} other */
    const shared = (other = []) => own.findIndex((word, place) => word !== other[place] || place === own.length - 1);
    return own.slice(Math.max(shared(words[at - 1]), shared(words[at + 1]))).join("");
  };
  return new Map(words.map((own, at) => [sorted[at], end(own, at)]));
}

/**
 * Returns true if each word of `query` is part of one of the texts, in any case.
 * @param {string} query
 * @param {(string | undefined)[]} texts
 */
export function hasWords(query, texts) {
  const all = texts.join("\n").toLowerCase();
  return query
    .toLowerCase()
    .split(/\s+/)
    .every((word) => all.includes(word));
}

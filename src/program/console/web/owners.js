// The name and the colour of each owner.

import { h } from "./dom.js";

/** Hues in the OKLCH colour space, the most distinct ones first. Red is left out, because it marks problems. */
const HUES = [255, 155, 70, 310, 200, 350, 115, 280];

/** @type {Map<string, number>} */
const hues = new Map();

/**
 * Each new owner gets the next hue, and keeps it until the page is reloaded.
 * @param {string} owner
 */
export function hueOf(owner) {
  if (!hues.has(owner)) hues.set(owner, HUES[hues.size % HUES.length]);
  return hues.get(owner);
}

/**
 * Returns the style that gives an element of the class `owned` the colours of an owner.
 * @param {string} owner
 */
export const ownerStyle = (owner) => ({ "--hue": hueOf(owner) });

/** @param {string} owner */
export const ownerName = (owner) => owner.replace(/^unix:/, "") || "unknown";

/** @param {string} owner */
export function ownerLabel(owner) {
  return h("span.owner", { title: owner }, h("i.swatch.owned", { style: ownerStyle(owner) }), ownerName(owner));
}

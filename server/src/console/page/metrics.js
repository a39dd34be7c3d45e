// Reads this node's metrics from its Prometheus endpoint.

import { send } from "./requests.js";

/** @import { Series } from "./types.js" */
/** @import { View } from "./view.js" */

/** Returns the series whose names match the pattern `names`. @param {string} exposition @param {string} names @returns {Series[]} */
export function parseMetrics(exposition, names) {
  const lines = [...exposition.matchAll(new RegExp(`^(quorate_(${names})(?:\\{(.*)\\})?) (\\S+)$`, "gm"))];
  return lines.map(([, id, name, labels = "", value]) => {
    const pairs = [...labels.matchAll(/(\w+)="([^"]*)"/g)].map(([, label, text]) => /** @type {const} */ ([label, text]));
    return { id, name, labels: Object.fromEntries(pairs), value: Number(value) };
  });
}

/** Fetches the series whose names match the pattern `names`. @param {View} view @param {string} names */
export async function metrics(view, names) {
  return parseMetrics(new TextDecoder().decode(await send("metrics", { signal: view.signal })), names);
}

/** Estimates a quantile in seconds from a histogram's buckets; NaN if they are empty. @param {Series[]} buckets @param {number} share */
export function quantile(buckets, share) {
  const wanted = share * (buckets.at(-1)?.value ?? 0);
  if (!wanted) return NaN;
  const at = buckets.findIndex((bucket) => bucket.value >= wanted);
  const [low, high] = [at > 0 ? buckets[at - 1] : { labels: { le: "0" }, value: 0 }, buckets[at]];
  const [from, to] = [Number(low.labels.le), Number(high.labels.le)];
  return high.labels.le === "+Inf" ? from : from + (to - from) * (wanted - low.value) / (high.value - low.value);
}

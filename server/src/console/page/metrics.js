// Reads this node's metrics from its Prometheus endpoint.

import { send } from "./page.js";

/** Returns the series whose names match the pattern `names`, keyed by name and labels. */
export async function metrics(names, signal) {
  const all = await (await send("metrics", { signal })).text();
  const found = new Map();
  for (const [, id, name, labels = "", value] of all.matchAll(new RegExp(`^(quorate_(${names})(?:\\{(.*)\\})?) (\\S+)$`, "gm"))) {
    const pairs = [...labels.matchAll(/(\w+)="([^"]*)"/g)].map(([, label, text]) => [label, text]);
    found.set(id, { ...Object.fromEntries(pairs), name, value: Number(value) });
  }
  return found;
}

/** Estimates a quantile in seconds from a histogram's buckets. Returns undefined if they are empty. */
export function quantile(buckets, share) {
  const wanted = share * (buckets.at(-1)?.value ?? 0);
  if (wanted === 0) return undefined;
  const at = buckets.findIndex((bucket) => bucket.value >= wanted);
  const [low, high] = [buckets[at - 1] ?? { le: 0, value: 0 }, buckets[at]];
  if (high.le === "+Inf") return Number(low.le);
  return Number(low.le) + (high.le - low.le) * (wanted - low.value) / (high.value - low.value);
}

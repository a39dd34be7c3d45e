// This node's metrics, read from the text that Prometheus gets.

import { send } from "./page.js";

/** The series whose names match `names`, by name and labels as they are written. */
export async function metrics(names, signal) {
  const all = await (await send("metrics", { signal })).text();
  const found = new Map();
  for (const [, id, name, labels = "", value] of all.matchAll(new RegExp(`^(quorate_(${names})(?:\\{(.*)\\})?) (\\S+)$`, "gm"))) {
    const pairs = [...labels.matchAll(/(\w+)="([^"]*)"/g)].map(([, label, text]) => [label, text]);
    found.set(id, { ...Object.fromEntries(pairs), name, value: Number(value) });
  }
  return found;
}

/** Below what time a share of all lies, in seconds, from a histogram's buckets; undefined: they are empty. */
export function quantile(buckets, share) {
  const wanted = share * (buckets.at(-1)?.value ?? 0);
  if (wanted === 0) return undefined;
  const at = buckets.findIndex((bucket) => bucket.value >= wanted);
  const [low, high] = [buckets[at - 1] ?? { le: 0, value: 0 }, buckets[at]];
  if (high.le === "+Inf") return Number(low.le);
  return Number(low.le) + (high.le - low.le) * (wanted - low.value) / (high.value - low.value);
}

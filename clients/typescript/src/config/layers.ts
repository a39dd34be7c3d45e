// The layers of a live configuration: sub-prefixes that are merged, with later ones winning.
import { invalid } from "../errors.js";

/** A longer list of layers, as JSON, is not reported. */
const REPORTED_MAX_BYTES = 512;

type Values = Map<string, Uint8Array>;

/** Layers, lowest precedence first. Without any, the program gets the values as they are stored. */
export class Layers {
  readonly #names: readonly string[];
  #empty: string[] = [];

  constructor(names: readonly string[]) {
    if (!Array.isArray(names) || names.some((name) => typeof name !== "string")) {
      throw invalid("layers", 'must be an array of strings, such as ["base", "env/prod"]');
    }
    this.#names = Array.from<string>(names);
  }

  merge(stored: Values): Values {
    return this.#names.length === 0 ? stored : new Map(this.#names.flatMap((layer) => below(layer, stored)));
  }

  /** The layers without keys, except those that had none at the previous call either. */
  newlyEmpty(stored: Values): string[] {
    const known = this.#empty;
    this.#empty = this.#names.filter((layer) => below(layer, stored).length === 0);
    return this.#empty.filter((layer) => !known.includes(layer));
  }

  /** The fields of a report that name the layers, so that rollouts of other keys skip the instance. */
  reportFields(): object {
    const layers = this.#names;
    const isReported = layers.length > 0 && Buffer.byteLength(JSON.stringify(layers)) <= REPORTED_MAX_BYTES;
    return isReported ? { layers, uses: layers.map(dirOf) } : {};
  }
}

function dirOf(layer: string): string {
  return `${layer.replace(/\/+$/, "")}/`;
}

function below(layer: string, stored: Values): [string, Uint8Array][] {
  const dir = dirOf(layer);
  const entries = [...stored].filter(([key]) => key.startsWith(dir) && key !== dir);
  return entries.map(([key, value]) => [key.slice(dir.length), value]);
}

// Updates and values of counters, sets and maps (CRDTs).
import type { MessageInitShape } from "@bufbuild/protobuf";
import { invalid } from "./errors.js";
import type * as kv from "./proto/quorate/v1/kv_pb.js";
import { type Data, data, text } from "./values.js";

/**
 * An update: `increment` adds a signed 64-bit amount to a counter, `add` and `remove` change a set, and `fields`
 * changes a map. Removals keep concurrent additions.
 */
export type Change =
  | { increment: number | bigint }
  | { add: readonly Data[] }
  | { remove: readonly Data[] }
  | { fields: Readonly<Record<string, FieldChange>> | Map<Data, FieldChange> };

/**
 * An update of a map field, which can hold a value, a counter, a set or another map. Concurrent values are all kept;
 * with `putLatest`, reads list the latest first.
 */
export type FieldChange = Change | { put: Data } | { putLatest: Data } | { delete: true };

/** The merged state of a counter, set or map, or of a map field. Text accessors throw a TypeError unless it is UTF-8. */
export class Typed {
  /** The sum of all increments, or undefined if there were none. */
  readonly counter: bigint | undefined;
  /** The elements of a set, sorted bytewise. */
  readonly elements: readonly Uint8Array[];
  /** The names and states of a map's fields, sorted bytewise. */
  readonly fields: readonly (readonly [Uint8Array, Typed])[];
  /** The values of a map field; more than one after concurrent writes. */
  readonly values: readonly Uint8Array[];

  constructor({ counter, elements = [], fields = [], values = [] }: Partial<Omit<kv.TypedValue_Field, "$typeName">>) {
    this.counter = counter;
    this.elements = elements;
    this.fields = fields.map((field) => [field.name, new Typed(field)]);
    this.values = values;
  }

  /** Returns a field of a map, or undefined if it does not exist. */
  field(name: Data): Typed | undefined {
    const wanted = Buffer.from(data(name, "field"));
    return this.fields.find(([found]) => wanted.equals(found))?.[1];
  }

  /** The elements as text. */
  get elementTexts(): string[] {
    return this.elements.map(text);
  }

  /** The first value as text, or undefined if there is none. */
  get text(): string | undefined {
    return this.values.length > 0 ? text(this.values[0]) : undefined;
  }
}

/** Returns undefined for a plain value. */
export function readTyped(wire: kv.TypedValue | undefined): Typed | undefined {
  const state = wire?.value;
  if (state?.case === undefined) return undefined;
  return new Typed(state.case === "counter" ? { counter: state.value } : state.value);
}

export function encodeChange(change: FieldChange): MessageInitShape<typeof kv.ChangeSchema> {
  if (typeof change === "object" && change !== null && Object.keys(change).length === 1) {
    if ("increment" in change) return { change: { case: "increment", value: amount(change.increment) } };
    if ("add" in change) return { change: { case: "add", value: elements(change.add) } };
    if ("remove" in change) return { change: { case: "remove", value: elements(change.remove) } };
    if ("put" in change) return { change: { case: "put", value: data(change.put, "value") } };
    if ("putLatest" in change) return { change: { case: "putLatest", value: data(change.putLatest, "value") } };
    if ("fields" in change) {
      const entries = change.fields instanceof Map ? [...change.fields] : Object.entries(change.fields);
      const fields = entries.map(([name, item]) => ({ name: data(name, "field"), change: encodeChange(item) }));
      return { change: { case: "fields", value: { fields } } };
    }
    if (change.delete) return { change: { case: "delete", value: true } };
  }
  throw invalid("change", "set exactly one of increment, add, remove, fields, put, putLatest and delete");
}

/** Whether a change contains an increment, and is therefore not idempotent. */
export function hasIncrements(wire: kv.Change | undefined): boolean {
  const change = wire?.change;
  if (change?.case === "fields") return change.value.fields.some((field) => hasIncrements(field.change));
  return change?.case === "increment";
}

function amount(value: number | bigint): bigint {
  if (typeof value === "bigint" ? BigInt.asIntN(64, value) === value : Number.isSafeInteger(value))
    return BigInt(value);
  throw invalid("increment", `${value}; allowed: a safe integer, or a signed 64-bit bigint`);
}

function elements(items: readonly Data[]): { elements: Uint8Array[] } {
  if (!Array.isArray(items)) throw invalid("elements", `${typeof items}; allowed: an array`);
  return { elements: items.map((item: Data) => data(item, "elements")) };
}

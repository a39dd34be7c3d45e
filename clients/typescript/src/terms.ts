// The terms that an index query matches.
import type { MessageInitShape } from "@bufbuild/protobuf";
import { invalid } from "./errors.js";
import type { TermSchema, TermSpanSchema } from "./proto/quorate/v1/kv_pb.js";
import { type Data, data } from "./values.js";

/** The result of an index expression. `7` and `"7"` are different terms; true and false are 1 and 0. */
export type Term = Data | number | bigint | boolean;

/**
 * An inclusive interval of terms. With one bound, it covers only terms of that bound's type (numbers or text), and
 * without bounds all terms. It is a class so that a JSON object from a user cannot widen a query.
 */
export class Span {
  constructor(
    readonly min?: Term,
    readonly max?: Term,
  ) {}
}

/** A term, a span, or up to 64 of these. An empty array matches nothing. */
export type Match = Term | Span | readonly (Term | Span)[];

export function encodeMatch(match: Match): MessageInitShape<typeof TermSpanSchema>[] {
  return [match].flat().map((item) => {
    if (!(item instanceof Span)) return { from: encodeTerm(item), to: encodeTerm(item) };
    const [from, to] = [item.min, item.max].map((bound) => (bound === undefined ? undefined : encodeTerm(bound)));
    return { from, to };
  });
}

function encodeTerm(term: Term): MessageInitShape<typeof TermSchema> {
  if (typeof term === "string" || term instanceof Uint8Array)
    return { term: { case: "text", value: data(term, "match") } };
  if (typeof term === "boolean") return encodeTerm(Number(term));
  if (typeof term === "bigint" || Number.isFinite(term)) return { term: { case: "number", value: String(term) } };
  throw invalid("match", `invalid ${typeof term}; allowed: string, Uint8Array, a finite number, bigint, boolean, Span`);
}

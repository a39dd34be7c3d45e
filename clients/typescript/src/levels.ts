// Parsing and formatting of consistency levels and ladders (ordered lists of fallback levels).
import type { MessageInitShape } from "@bufbuild/protobuf";
import { invalid } from "./errors.js";
import { Ack, Copies, Level, type Rung, type RungSchema } from "./proto/quorate/v1/kv_pb.js";

const RUNGS_MAX = 8;
const MILLIS_MAX = 2 ** 32 - 1;

const UNITS_MS = { d: 86_400_000, h: 3_600_000, m: 60_000, s: 1000, ms: 1, us: 1e-3, ns: 1e-6 };
const SIMPLE = new Map([
  ["linearizable", Level.LINEARIZABLE],
  ["session", Level.SESSION],
  ["stale", Level.STALE],
]);
const COPIES = new Map([
  ["one", Copies.ONE],
  ["quorum", Copies.QUORUM],
  ["local", Copies.LOCAL],
  ["local_quorum", Copies.LOCAL_QUORUM],
  ["all", Copies.ALL],
]);

type RungInit = MessageInitShape<typeof RungSchema>;

/** Parses a ladder such as `linearizable@200ms > bounded:5s > eventual:one`. */
export function parseLadder(text: string): RungInit[] {
  const rungs = text.split(">").map((rung) => parseRung(rung.trim()));
  if (rungs.length > RUNGS_MAX) {
    throw invalid("level", `${rungs.length} levels in a ladder; allowed: 1 to ${RUNGS_MAX}`);
  }
  return rungs;
}

/** Parses a duration such as `200ms`, `5s` or `2h` into milliseconds. */
export function parseDuration(text: string, field: string): number {
  const match = /^([0-9]+)(ns|us|ms|s|m|h|d)$/.exec(text);
  if (match === null) {
    const allowed = "a whole number and ns, us, ms, s, m, h or d, as in 200ms";
    throw invalid(field, `\`${text}\` is not a duration; allowed: ${allowed}`);
  }
  return Number(match[1]) * UNITS_MS[match[2] as keyof typeof UNITS_MS];
}

/** Formats a level in the syntax of requests. Returns undefined for an unrecognized level. */
export function levelText(rung: Rung | undefined): string | undefined {
  if (rung === undefined) return undefined;
  if (rung.level === Level.BOUNDED) return `bounded:${durationText(rung.stalenessMaxMs)}`;
  if (rung.level !== Level.EVENTUAL) return nameOf(SIMPLE, rung.level);
  const copies = nameOf(COPIES, rung.copies) ?? String(rung.copiesCount);
  return `eventual:${copies}${rung.strict ? ",strict" : ""}${rung.ack === Ack.MEMORY ? ",memory" : ""}`;
}

function parseRung(text: string): RungInit {
  const [level, ...budget] = text.split("@");
  const rung = parseLevel(level);
  return budget.length === 0 ? rung : { ...rung, budgetMs: wholeMillis(budget.join("@")) };
}

function parseLevel(text: string): RungInit {
  const simple = SIMPLE.get(text);
  if (simple !== undefined) return { level: simple };
  const bounded = /^bounded:(.+)$/.exec(text);
  if (bounded !== null) return { level: Level.BOUNDED, stalenessMaxMs: wholeMillis(bounded[1]) };
  const eventual = /^eventual:([a-z_]+|[0-9]{1,3})((?:,strict|,memory)*)$/.exec(text);
  const copies = COPIES.get(eventual?.[1] ?? "");
  const count = copies === undefined ? Number(eventual?.[1]) : 0;
  const suffixes = eventual?.[2].split(",").slice(1) ?? [];
  const isKnown = copies !== undefined || (count >= 1 && count <= 255);
  if (!isKnown || new Set(suffixes).size !== suffixes.length) {
    throw invalid(
      "level",
      `\`${text}\` is not a level; allowed: linearizable, bounded:DURATION, session, stale, eventual:R with R one of ` +
        "one, quorum, local, local_quorum, all or 1 to 255; an eventual level may be " +
        "followed by ,strict and, for writes, by ,memory",
    );
  }
  return {
    level: Level.EVENTUAL,
    copies: copies ?? Copies.COUNT,
    copiesCount: count,
    strict: suffixes.includes("strict"),
    ack: suffixes.includes("memory") ? Ack.MEMORY : Ack.DISK,
  };
}

function wholeMillis(text: string): number {
  const millis = Math.floor(parseDuration(text, "level"));
  if (millis < 1 || millis > MILLIS_MAX) throw invalid("level", `\`${text}\`; allowed: 1ms to 49d`);
  return millis;
}

function durationText(millis: number): string {
  const unit = (["d", "h", "m", "s"] as const).find((item) => millis % UNITS_MS[item] === 0) ?? "ms";
  return `${millis / UNITS_MS[unit]}${unit}`;
}

function nameOf<T>(names: ReadonlyMap<string, T>, value: T): string | undefined {
  return [...names].find((item) => item[1] === value)?.[0];
}

// The types of the node's responses, and others that several modules share. Only the type checker reads this file.

import type { View } from "./view.js";

/** What an element may contain. `false`, `null`, `undefined` and the empty string stand for nothing. */
export type Child = Node | string | number | false | null | undefined | void | Child[];
/** Shows a page, and returns the milliseconds until its next refresh, or nothing for the default. */
export type Page = (view: View) => Promise<number | undefined | void>;
export type Parameter = string | number | Stored | undefined;
export type Parameters = Record<string, Parameter>;
/** An endpoint's response, and the path that returned it. */
export type Loaded<E extends keyof Endpoints> = Endpoints[E] & { source: string };
/** A prefix with configuration, its address in the console, and its name for people. */
export type Target = { keyspace: string; prefix: string; link: string; name: string };
/** One series of a metric. */
export type Series = { id: string; name: string; labels: Record<string, string>; value: number };

/** Stored bytes, as `text` or `hex`. `bytes` is the full size. Only a truncated value has a `digest`. */
export type Stored = { text?: string; hex?: string; bytes?: number; digest?: string; masked?: true };
export type Cursors = { previous: string | null; next: string | null; offset?: number; total?: number };
export type Receipt = { level: string; rung: number; failed: string[]; node: number; tentative: boolean };
export type Session = { cluster: string; node: number; user: string | null };
export type Keyspace = { name: string; mode: string; readable: { prefix?: Stored; key?: Stored; interval?: string }[] };

export type Entry = { key: Stored; value: Stored; type: string | null; revision: number; time: string | null; expires: string | null; dot: string; siblings: number };
export type Version = Entry & { deleted: boolean; author: string };
export type LevelOutlook = { operation: string; level: string; servable: boolean; problem: string; through: number[]; refused_if: string; latency_us: { p50: number | null } };
export type Explained = { answered_by: number; mode: string; range: number; levels: LevelOutlook[]; holders: { node: number; primary: boolean; leader: boolean }[] };

export type Remedy = { what: string; command: string };
export type Notice = { urgency: string; text: string; remedies: Remedy[] };
export type Advice = { headline: string; urgency: string; verdict: string; reasons: string[]; remedies: Remedy[]; notices: Notice[] };
export type NodeStatus = {
  id: number; endpoint: string; region: string; zone: string; reachable: boolean; draining: boolean; trouble: string; alarms: unknown[];
  version: string; uptime_seconds: number; ranges: number; leaders: number; apply_lag: number; clock_offset_ms: number;
  disk_free_bytes: number; disk_total_bytes: number; memory_bytes: number; processor_share: number | null;
};
export type Status = { cluster: string; answered_by: number; nodes: NodeStatus[] };
export type ServedLevel = { operation: string; level: string; ranges: number; refused: number; problem: string; without: { node: number; refused: number }[] };
export type Range = {
  id: number; keyspace: string; start: Stored; end: Stored; bucket: number; leader: number; size: number | null; requests: number;
  replicas: { node: number; role: string; behind: number }[]; hot: { key: Stored; share: number } | null; problem: string | null; change: string | null;
};

export type Step = { number: number; kind: string; restored: number | null; author: string; message: string; time: string; keys: number };
export type Line = ["same" | "gone" | "new", string] | ["skipped", number];
export type Change = { key: Stored; before: Stored | null; after: Stored | null; lines?: Line[]; note?: string };
export type Changes = { list: Change[]; page: Cursors };
export type Setting = { prefix: string; name: string; versions: { step: Step | null; value: Stored | null }[]; page: Cursors };
export type Rollout = { id: number; state: string; running: boolean; summary: string; stages: string[]; bake: string; message: string; author: string; time: string };
export type Instance = { name: string; host: string; layers: string[]; version: string; step: number | null; rollout: number | null; healthy: boolean; detail: string };

/** The values of variants and conditions are their JSON text, as it was written. */
export type Flag = { variants: Record<string, string>; default: string; rules?: Rule[]; description?: string };
export type Rule = { by?: string; if?: { attribute: string; test: string; values: string[] }[]; serve?: string; split?: Record<string, number> };
export type Definition = { enabled?: boolean; flag?: Flag | null; problem?: string; masked?: true };
export type ListedFlag = Definition & { key: Stored; name: Stored; revision: number; siblings: number; may_write: boolean };

/** The response of each endpoint under `console/data/`. */
export interface Endpoints {
  cluster: {
    status: Status; advice: Advice;
    served: { ranges: number; levels: ServedLevel[]; must_not_fail: number[] };
    outages: { name: string; nodes: number[]; refused: number[] }[];
  };
  keyspaces: { keyspaces: Keyspace[] };
  ranges: { ranges: Range[] };
  keys: { keyspace: string; entries: Entry[]; prefixes: Stored[]; page: Cursors; receipt: Receipt | null };
  key: {
    keyspace: string; key: Stored; may_write: boolean; levels: Explained;
    got: { error: string } | { values: Entry[]; snapshot: string | null; partial: boolean; receipt: Receipt | null };
    history: null | { error: string } | { versions: Version[]; floor: number; page: Cursors; receipt: Receipt | null };
  };
  prefixes: { prefixes: string[]; cut: boolean };
  status: {
    step: number; rollout: Rollout | null; failed: Rollout[]; instances: Instance[]; drift: { key: string; change: string }[];
    may_write: boolean; staged?: { author: string; changes: Changes };
  };
  steps: { setting: Setting | null } | { steps: Step[]; page: Cursors; step: number; changes: Changes; back?: { withheld: Stored[]; seen: string } };
  compare: { changes: Changes; same: number; warnings: string[] };
  flags: { flags: ListedFlag[]; directory: string; may_write: boolean; page: Cursors; receipt: Receipt | null };
  flag: {
    versions: { number: number | null; step: Step | null; time: string | null; author: string | null; definition: Definition | null; value: Stored | null }[];
    page: Cursors;
  };
  "dev/links": { nodes: number; links: { nodes: number[]; blocked?: boolean; delay_ms?: number }[] };
}

// Keeps a write on the condition of a revision from replacing siblings that its caller may not have seen. One revision
// covers all values of a key, so the servers accept such a write. The client therefore reads the key first. That is not
// a race: a new sibling changes the revision.
import { QuorateError } from "./errors.js";
import { type GetResponse, Level } from "./proto/quorate/v1/kv_pb.js";
import type { Transaction } from "./transactions.js";
import { type Data, data } from "./values.js";

/** The number of keys for which a client remembers that a get found no siblings. */
const SINGLE_VALUES_MAX = 1024;

/** A key that a write replaces if it has this revision. Without one, the write has no such condition. */
export interface Replaced {
  key: Data;
  revision?: bigint;
}

/** The versions that recent gets found without siblings, so that a write after a get needs no second read. */
export class SingleValues {
  readonly #revisions = new Map<string, bigint>();

  /** Records the result of a get. Only the revisions of the log identify a version. */
  record(keyspace: string, key: Data, { entry, siblings, receipt }: GetResponse): void {
    if (entry === undefined || siblings.length > 0 || receipt?.level?.level === Level.EVENTUAL) return;
    if (this.#revisions.size >= SINGLE_VALUES_MAX) this.#revisions.clear();
    this.#revisions.set(`${keyspace}/${keyName(key)}`, entry.revision);
  }

  has(keyspace: string, { key, revision }: Replaced): boolean {
    return this.#revisions.get(`${keyspace}/${keyName(key)}`) === revision;
  }
}

/** Returns the conditions on the keys that a transaction writes if they hold. */
export function replacedBy({ compare = [], then = [] }: Transaction): Replaced[] {
  if (compare.length === 0) return [];
  const written = then.flatMap((step) => ("get" in step ? [] : [keyName("put" in step ? step.put : step.delete)]));
  const names = new Set(written);
  return compare.filter(({ key }) => names.has(keyName(key)));
}

/** Throws with the reason `TOO_MANY_SIBLINGS` if a read found siblings at the revision. */
export function refuseSiblings({ key, revision }: Replaced, { entry, siblings }: GetResponse): void {
  if (siblings.length === 0 || entry?.revision !== revision) return;
  const name = JSON.stringify(Buffer.from(data(key, "key")).toString());
  const problem = `revision ${revision} has ${siblings.length + 1} concurrent values`;
  const message = `failed to write ${name}: ${problem}; nothing was written. Merge them, and set replaceSiblings`;
  throw new QuorateError(message, { reason: "TOO_MANY_SIBLINGS" });
}

/** A string with one character for each byte of a key. */
function keyName(key: Data): string {
  return Buffer.from(data(key, "key")).toString("latin1");
}

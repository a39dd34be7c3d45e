// Listing one level below a prefix.
import { create } from "@bufbuild/protobuf";
import { KeyValueSchema, type ScanResponse } from "./proto/quorate/v1/kv_pb.js";
import { Listed } from "./responses.js";

/** Yields the keys and sub-prefixes of all pages in key order, fetching each page on demand. */
export async function* list(
  prefix: Uint8Array,
  delimiter: Uint8Array,
  read: (pageToken: Uint8Array) => Promise<ScanResponse>,
): AsyncGenerator<Listed, void, void> {
  let lastKey: Uint8Array = new Uint8Array();
  let pageToken: Uint8Array = new Uint8Array();
  do {
    const { entries, prefixes, nextPageToken } = await read(pageToken);
    // Servers before 0.5.0 ignore the delimiter. Each deeper key then becomes a sub-prefix, which is yielded once.
    const items = entries.map((entry) => {
      const offset = Buffer.from(entry.key).indexOf(delimiter, prefix.length);
      return offset < 0 ? new Listed(entry, false) : subPrefix(entry.key.subarray(0, offset + delimiter.length));
    });
    for (const item of [...items, ...prefixes.map(subPrefix)].sort((a, b) => Buffer.compare(a.key, b.key))) {
      if (Buffer.compare(item.key, lastKey) !== 0) yield item;
      lastKey = item.key;
    }
    pageToken = nextPageToken;
  } while (pageToken.length > 0);
}

function subPrefix(key: Uint8Array): Listed {
  return new Listed(create(KeyValueSchema, { key }), true);
}

// Listing one level below a prefix.
import { create } from "@bufbuild/protobuf";
import { KeyValueSchema, type ScanResponse } from "./proto/quorate/v1/kv_pb.js";
import { Listed } from "./responses.js";

/** Yields the keys and sub-prefixes of all pages in key order, fetching each page on demand. */
export async function* list(
  read: (pageToken: Uint8Array) => Promise<ScanResponse>,
): AsyncGenerator<Listed, void, void> {
  let pageToken: Uint8Array = new Uint8Array();
  do {
    const { entries, prefixes, nextPageToken } = await read(pageToken);
    const items = [...entries.map((entry) => new Listed(entry, false)), ...prefixes.map(subPrefix)];
    yield* items.sort((a, b) => Buffer.compare(a.key, b.key));
    pageToken = nextPageToken;
  } while (pageToken.length > 0);
}

function subPrefix(key: Uint8Array): Listed {
  return new Listed(create(KeyValueSchema, { key }), true);
}

// Pagination of scans and index queries.
import { invalid } from "./errors.js";
import type { QueryResponse, ScanResponse } from "./proto/quorate/v1/kv_pb.js";
import { Entry, readReceipt, type ScanPage } from "./responses.js";

type ReadPage = (pageToken: Uint8Array, limit: number) => Promise<ScanResponse | QueryResponse>;

/** An iterable over the entries of a scan or an index query. Use `pages` to also get the receipts. */
export class Scan implements AsyncIterable<Entry> {
  /** @internal */
  constructor(
    private readonly read: ReadPage,
    private readonly limit = Infinity,
  ) {
    if (!(limit >= 0)) throw invalid("limit", `${limit}; allowed: 0 or more`);
  }

  async *[Symbol.asyncIterator](): AsyncGenerator<Entry, void, void> {
    for await (const page of this.pages()) yield* page.entries;
  }

  /** Iterates over the pages, fetching each on demand. */
  async *pages(): AsyncGenerator<ScanPage, void, void> {
    let left = this.limit;
    let pageToken: Uint8Array = new Uint8Array();
    while (left > 0) {
      // 0 requests a full page. A page reaches its size limit long before 2^32 entries.
      const response = await this.read(pageToken, this.limit < 2 ** 32 ? this.limit : 0);
      const entries = response.entries.slice(0, left).map((item) => new Entry(item));
      yield { entries, revision: response.atRevision, receipt: readReceipt(response.receipt) };
      if (response.nextPageToken.length === 0) return;
      left -= entries.length;
      pageToken = response.nextPageToken;
    }
  }
}

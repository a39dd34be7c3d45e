package quorate

// Listing one level below a prefix.

import (
	"cmp"
	"context"
	"iter"
	"slices"

	pb "quorate/internal/proto"
)

// Listed is a key or a sub-prefix in the result of List.
type Listed struct {
	// Entry has only its Key set for a sub-prefix.
	Entry
	// IsPrefix reports whether Key is a sub-prefix, which ends with the delimiter.
	IsPrefix bool
}

// List iterates in key order over one level below prefix: its keys, and one sub-prefix for all keys that continue up to
// the same delimiter. Pages are fetched as in ScanPages. The iteration ends after the first error.
//
// Options: Level, Delimiter, At, KeysOnly.
func (c *Client) List(ctx context.Context, prefix string, options ...Option) iter.Seq2[Listed, error] {
	return func(yield func(Listed, error) bool) {
		set, err := readOptions(lists, options)
		if err != nil {
			yield(Listed{}, err)
			return
		}
		var pageToken []byte
		for {
			request := &pb.ScanRequest{
				Keyspace: c.keyspace, Prefix: []byte(prefix), Delimiter: []byte(cmp.Or(set.delimiter, "/")),
				KeysOnly: set.keysOnly, AtRevision: set.revision, PageToken: pageToken,
				Consistency: c.consistency(set, true),
			}
			response, err := run(ctx, c, request, RequestID{}, services.Scan)
			if err != nil {
				yield(Listed{}, err)
				return
			}
			for _, item := range readListed(response) {
				if !yield(item, nil) {
					return
				}
			}
			if pageToken = response.NextPageToken; len(pageToken) == 0 {
				return
			}
		}
	}
}

// readListed merges the keys and sub-prefixes of a page in key order.
func readListed(response *pb.ScanResponse) []Listed {
	var items []Listed
	for _, entry := range response.Entries {
		items = append(items, Listed{Entry: readEntry(entry)})
	}
	for _, prefix := range response.Prefixes {
		items = append(items, Listed{Entry: Entry{Key: string(prefix)}, IsPrefix: true})
	}
	slices.SortFunc(items, func(a, b Listed) int { return cmp.Compare(a.Key, b.Key) })
	return items
}

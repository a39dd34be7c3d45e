package quorate

import (
	"iter"

	pb "quorate/internal/proto"
)

// pageResponse is the response to a scan or an index query.
type pageResponse interface {
	GetEntries() []*pb.KeyValue
	GetNextPageToken() []byte
	GetAtRevision() uint64
	GetReceipt() *pb.Receipt
}

// paginate yields the pages that fetch returns, until the last one, the limit or an error.
func paginate(
	method methods, options []Option, fetch func(set *settings, pageToken []byte) (pageResponse, error),
) iter.Seq2[*Page, error] {
	return func(yield func(*Page, error) bool) {
		set, err := readOptions(method, options)
		if err != nil {
			yield(nil, err)
			return
		}
		left, pageToken := set.limit, []byte(nil)
		for left != 0 {
			response, err := fetch(set, pageToken)
			if err != nil {
				yield(nil, err)
				return
			}
			// Only the page token may change between pages, so entries beyond the limit are dropped here.
			entries := readEntries(response.GetEntries())
			if left > 0 {
				entries = entries[:min(left, len(entries))]
				left -= len(entries)
			}
			page := &Page{Entries: entries, Revision: response.GetAtRevision(), Receipt: readReceipt(response.GetReceipt())}
			pageToken = response.GetNextPageToken()
			if !yield(page, nil) || len(pageToken) == 0 {
				return
			}
		}
	}
}

func entriesOf(pages iter.Seq2[*Page, error]) iter.Seq2[Entry, error] {
	return func(yield func(Entry, error) bool) {
		for page, err := range pages {
			if err != nil {
				yield(Entry{}, err)
				return
			}
			for _, entry := range page.Entries {
				if !yield(entry, nil) {
					return
				}
			}
		}
	}
}

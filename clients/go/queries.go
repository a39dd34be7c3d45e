package quorate

import (
	"context"
	"fmt"
	"iter"

	pb "quorate/internal/proto"
)

// Term is the result of an index expression: text, or a finite number. 7 and "7" are different terms. JSON's true and
// false are 1 and 0.
type Term interface {
	string | int | int64 | uint64 | float64
}

// Match selects up to 64 terms or intervals of an index. The zero value matches nothing.
type Match struct{ spans []*pb.TermSpan }

// Equal matches any of the given terms.
func Equal[T Term](terms ...T) Match {
	var match Match
	for _, term := range terms {
		match.spans = append(match.spans, Span(term, term).spans...)
	}
	return match
}

// Span matches the terms from low to high, both inclusive.
func Span[T Term](low, high T) Match {
	return Match{[]*pb.TermSpan{{From: termOf(low), To: termOf(high)}}}
}

// AtLeast matches the terms of the same type (numbers or text) from low on.
func AtLeast[T Term](low T) Match { return Match{[]*pb.TermSpan{{From: termOf(low)}}} }

// AtMost matches the terms of the same type (numbers or text) up to and including high.
func AtMost[T Term](high T) Match { return Match{[]*pb.TermSpan{{To: termOf(high)}}} }

// AllTerms matches every indexed key.
func AllTerms() Match { return Match{[]*pb.TermSpan{{}}} }

// AnyOf matches the union of matches.
func AnyOf(matches ...Match) Match {
	var union Match
	for _, match := range matches {
		union.spans = append(union.spans, match.spans...)
	}
	return union
}

func termOf(term any) *pb.Term {
	if text, ok := term.(string); ok {
		return &pb.Term{Term: &pb.Term_Text{Text: []byte(text)}}
	}
	return &pb.Term{Term: &pb.Term_Number{Number: fmt.Sprint(term)}}
}

// Query iterates over the keys that a secondary index finds, ordered by term and then by key. The iteration ends after
// the first error, whose reason is INDEX_NOT_FOUND or INDEX_BUILDING if the index is not ready.
//
// Options: Level, At, Prefix, Limit, KeysOnly.
func (c *Client) Query(ctx context.Context, index string, match Match, options ...Option) iter.Seq2[Entry, error] {
	return entriesOf(c.QueryPages(ctx, index, match, options...))
}

// QueryPages is like Query, but yields pages as ScanPages does.
func (c *Client) QueryPages(ctx context.Context, index string, match Match, options ...Option) iter.Seq2[*Page, error] {
	if len(match.spans) == 0 { // To the server, no terms would mean all terms.
		return func(func(*Page, error) bool) {}
	}
	return paginate(queries, options, func(set *settings, pageToken []byte) (pageResponse, error) {
		request := &pb.QueryRequest{
			Keyspace: c.keyspace, Index: index, Terms: match.spans, Prefix: []byte(set.prefix), KeysOnly: set.keysOnly,
			Limit: uint32(max(0, set.limit)), AtRevision: set.revision, PageToken: pageToken,
			Consistency: c.consistency(set, true),
		}
		return run(ctx, c, request, RequestID{}, services.Query)
	})
}

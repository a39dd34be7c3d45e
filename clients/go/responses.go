package quorate

import (
	"strings"
	"time"

	pb "quorate/internal/proto"
)

// Receipt describes how a request was served, including the consistency level achieved.
type Receipt struct {
	// Level is the level achieved, such as "linearizable". It is empty if this client version does not recognize it.
	Level string
	// Rung is the zero-based index of that level in the ladder.
	Rung int
	// Node is the ID of the node that served the request. Role is its role: leader, follower, primary, or stand_in (a
	// fallback node).
	Node uint64
	Role string
	// Range is the ID of the range that served the request.
	Range uint64
	// Replicas are the nodes known to have participated. StandIns are fallback nodes that replaced replicas.
	Replicas, StandIns []uint64
	// Revision is the revision of the write or of the state that was read, in microseconds since the Unix epoch.
	Revision uint64
	// Staleness is an upper bound on the age of the data. It is negative if no bound is known.
	Staleness time.Duration
	// Tentative reports whether there are values that have not been committed to the log yet.
	Tentative bool
	// Siblings is the number of concurrent values in addition to the first.
	Siblings int
	// ReplacedUnseen is, for a Put in a session and without Seen, the number of committed values that it replaced
	// although the session had not seen them. Otherwise it is 0.
	ReplacedUnseen int
	// Replayed reports whether this is the stored result of an earlier attempt of the same request.
	Replayed bool
	// Failed lists the reason why each earlier level of the ladder failed.
	Failed []string
	// SessionMissing describes, with BestAvailable, what the session has seen that the response may lack.
	SessionMissing string
	// Region is the region of the serving node, or empty if it has none.
	Region string
	// Distance is the round-trip time from the contacted node to that region, or 0 within one region.
	Distance time.Duration
	// ByLease reports whether a linearizable read was served under the leader's lease, which relies on clocks.
	ByLease bool
	// Fallback is why an eventual request may not behave as on one copy: "primaries", "leader" or "retry".
	Fallback string
	// Took is the latency measured by the serving node.
	Took time.Duration
	// Context is the key's causal context in mixed and eventual keyspaces, to be passed to Seen. After a Put or Delete,
	// it covers that write and its context, but no sibling.
	Context []byte
}

// Entry is a key and its value.
type Entry struct {
	Key string
	// Value is empty if only keys were requested, and for a set or map.
	Value []byte
	// Revision is the revision of the write that set this value, in microseconds since the Unix epoch.
	Revision uint64
	// ExpiresAt is the time after which the key may be deleted, or zero if it does not expire.
	ExpiresAt time.Time
	// Dot is the unique ID of an eventual write. It is empty for a committed value.
	Dot string
	// Siblings is the number of other concurrent values. Got.Values returns them.
	Siblings int
	// Typed is the state of a counter, set or map. It is zero if only keys were requested.
	Typed Typed
}

// Got is the result of Get.
type Got struct {
	// Entry has only its Key set if the key was not found.
	Entry
	// Found reports whether the key exists.
	Found bool
	// Concurrent holds other values that were written concurrently with this one.
	Concurrent []Entry
	// Typed is the state of a counter, set or map. In that case Value is empty.
	Typed Typed
	// Partial reports that none of the queried nodes was a replica of the key, so the result may be incomplete.
	Partial bool
	Receipt Receipt
}

// Values returns all values of the key: none if it was not found, and several after concurrent writes.
func (g *Got) Values() [][]byte {
	if !g.Found {
		return nil
	}
	values := [][]byte{g.Value}
	for _, sibling := range g.Concurrent {
		values = append(values, sibling.Value)
	}
	return values
}

// Written is the result of Put and ReadModifyWrite.
type Written struct {
	// Revision is the key's new revision, or 0 at eventual levels.
	Revision uint64
	// Dot is the unique ID of an eventual write. It is empty for a committed write.
	Dot     string
	Receipt Receipt
}

// Deleted is the result of Delete.
type Deleted struct {
	// Existed reports whether the key existed.
	Existed bool
	// Revision is the revision of the delete, or 0 at eventual levels.
	Revision uint64
	Receipt  Receipt
}

// Swapped is the result of CompareAndSet.
type Swapped struct {
	// Succeeded reports whether the comparison succeeded and the key was written.
	Succeeded bool
	// Revision is the key's new revision, or 0 if it was not written.
	Revision uint64
	// Current is the current entry if the comparison failed. It is nil if the key does not exist or the result was
	// replayed.
	Current *Entry
	Receipt Receipt
}

// Touched is the result of Touch.
type Touched struct {
	// Found reports whether the key exists.
	Found bool
	// Revision is the key's new revision, or 0 if it does not exist.
	Revision uint64
	Receipt  Receipt
}

// Page is one page of a scan or an index query.
type Page struct {
	Entries []Entry
	// Revision identifies the snapshot that all pages are read from.
	Revision uint64
	Receipt  Receipt
}

// Event is one committed put or delete.
type Event struct {
	// Entry is the entry after the event. For a delete, only the key and revision are set.
	Entry
	Deleted bool
	// Previous is the previous entry, if it was requested and has not been garbage-collected.
	Previous *Entry
	// Concurrent holds other values that were written concurrently with this one.
	Concurrent []Entry
	// Typed is the state of a counter, set or map. In that case Value is empty.
	Typed Typed
}

// Position is a watch's position in one range.
type Position struct {
	Range, Revision uint64
	// Key is nil unless the position is between two events of the same revision.
	Key []byte
}

func readReceipt(wire *pb.Receipt) Receipt {
	staleness := time.Duration(-1)
	if wire != nil && wire.StalenessMs != nil {
		staleness = time.Duration(wire.GetStalenessMs()) * time.Millisecond
	}
	return Receipt{
		Level:          levelText(wire.GetLevel()),
		Rung:           int(wire.GetRung()),
		Node:           wire.GetNode(),
		Role:           strings.ToLower(strings.TrimPrefix(wire.GetRole().String(), "ROLE_")),
		Range:          wire.GetRange(),
		Replicas:       wire.GetReplicas(),
		StandIns:       wire.GetStandIns(),
		Revision:       wire.GetRevision(),
		Staleness:      staleness,
		Tentative:      wire.GetTentative(),
		Siblings:       int(wire.GetSiblings()),
		ReplacedUnseen: int(wire.GetReplacedUnseen()),
		Replayed:       wire.GetReplayed(),
		Failed:         wire.GetFailed(),
		SessionMissing: wire.GetSessionMissing(),
		Region:         wire.GetRegion(),
		Distance:       time.Duration(wire.GetDistanceUs()) * time.Microsecond,
		ByLease:        wire.GetByLease(),
		Fallback:       wire.GetFallback(),
		Took:           time.Duration(wire.GetMicros().GetTotal()) * time.Microsecond,
		Context:        wire.GetContext(),
	}
}

func readGot(key string, wire *pb.GetResponse) *Got {
	got := &Got{
		Entry: readEntry(wire.Entry), Found: wire.Found, Concurrent: readEntries(wire.Siblings),
		Typed: readTyped(wire.Typed), Partial: wire.Partial, Receipt: readReceipt(wire.Receipt),
	}
	got.Key, got.Siblings, got.Entry.Typed = key, len(got.Concurrent), got.Typed
	for i := range got.Concurrent {
		got.Concurrent[i].Siblings = got.Siblings
	}
	return got
}

func readEntry(wire *pb.KeyValue) Entry {
	entry := Entry{
		Key:      string(wire.GetKey()),
		Value:    wire.GetValue(),
		Revision: wire.GetRevision(),
		Dot:      wire.GetDot(),
		Siblings: int(wire.GetSiblings()),
	}
	if wire.GetTyped() != nil {
		entry.Typed = readTyped(wire.GetTyped())
	}
	if wire.GetExpiresAt() != 0 {
		entry.ExpiresAt = time.UnixMicro(int64(wire.GetExpiresAt()))
	}
	return entry
}

func readEntries(wire []*pb.KeyValue) []Entry {
	entries := make([]Entry, len(wire))
	for i, entry := range wire {
		entries[i] = readEntry(entry)
	}
	return entries
}

// readOptional returns nil if the entry is absent.
func readOptional(wire *pb.KeyValue) *Entry {
	if wire == nil {
		return nil
	}
	entry := readEntry(wire)
	return &entry
}

func readEvent(wire *pb.WatchEvent) Event {
	event := Event{
		Entry:      readEntry(wire.Entry),
		Deleted:    wire.Kind == pb.WatchEvent_KIND_DELETE,
		Previous:   readOptional(wire.Previous),
		Concurrent: readEntries(wire.Siblings),
		Typed:      readTyped(wire.Typed),
	}
	event.Siblings, event.Entry.Typed = max(event.Siblings, len(event.Concurrent)), event.Typed
	return event
}

package quorate

import (
	"strings"
	"time"

	pb "quorate/internal/proto"
)

// Receipt says what was really delivered.
type Receipt struct {
	// Level that was met, as linearizable; empty if this version does not know it.
	Level string
	// Rung is its place in the ladder, from 0.
	Rung int
	// Node that served, and as what: leader, follower, primary, stand_in.
	Node uint64
	Role string
	// Range of keys that served.
	Range uint64
	// Replicas are the nodes known to have taken part, StandIns those that did in the place of others.
	Replicas, StandIns []uint64
	// Revision of the write, or of the state that was read: microseconds since the epoch.
	Revision uint64
	// Staleness is the greatest age of what was read; negative: no bound is known.
	Staleness time.Duration
	// Tentative: values exist that the log has not committed yet.
	Tentative bool
	// Siblings are the concurrent values beside the first.
	Siblings int
	// ReplacedUnseen counts committed values that a put has replaced and its client had not seen.
	ReplacedUnseen int
	// Replayed: the answer is that of an earlier attempt of the same request.
	Replayed bool
	// Failed says of a ladder why the levels above the one that was met were not.
	Failed []string
	// SessionMissing says, with BestAvailable, what the session had seen and the answer may not show.
	SessionMissing string
	// Region is that of the node that served; empty: it has none.
	Region string
	// Distance is the round trip to that region from the node that was asked; 0: it is the same one.
	Distance time.Duration
	// ByLease: a linearizable read was served by the leader's lease, and rests on the clocks.
	ByLease bool
	// Took is the time that the serving node has measured.
	Took time.Duration
	// Context is what has been seen of the key, for Seen.
	Context []byte
}

// Entry is a key and its value.
type Entry struct {
	Key string
	// Value is empty if only keys were asked for.
	Value []byte
	// Revision of the write that made it so: microseconds since the epoch.
	Revision uint64
	// ExpiresAt is when the key may go; zero: it stays.
	ExpiresAt time.Time
	// Dot is the name of an eventual write; empty: the value is committed.
	Dot string
	// Siblings counts the values beside this one, in a row of a scan at an eventual level. A get shows them.
	Siblings int
}

// Got is the answer to a get.
type Got struct {
	// Entry has the key alone if it was not found.
	Entry
	// Found: there is such a key.
	Found bool
	// Concurrent are values that were written beside this one.
	Concurrent []Entry
	// Partial: no replica of the key was among the nodes that were asked, so there may be more than is shown.
	Partial bool
	Receipt Receipt
}

// Written is the answer to a put.
type Written struct {
	// Revision is the key's new one; 0 at eventual levels.
	Revision uint64
	// Dot is the name of an eventual write; empty: it is committed.
	Dot     string
	Receipt Receipt
}

// Deleted is the answer to a delete.
type Deleted struct {
	// Existed: there was something to delete.
	Existed bool
	// Revision of the delete; 0 at eventual levels.
	Revision uint64
	Receipt  Receipt
}

// Swapped is the answer to a compare-and-set.
type Swapped struct {
	// Succeeded: the key was as expected, and is written.
	Succeeded bool
	// Revision is the key's new one; 0: it was not written.
	Revision uint64
	// Current is what is there instead of what was expected; nil: no such key, or the answer is replayed.
	Current *Entry
	Receipt Receipt
}

// Page is one page of a scan.
type Page struct {
	Entries []Entry
	// Revision is the moment that all pages show.
	Revision uint64
	Receipt  Receipt
}

// Event is one committed put or delete.
type Event struct {
	// Entry is the key as the event left it; of a delete the key and the revision alone.
	Entry
	Deleted bool
	// Previous is what was there before, if it was asked for and is not collected yet.
	Previous *Entry
	// Concurrent are values that were written beside this one.
	Concurrent []Entry
}

// Position is how far a watch has come in one range.
type Position struct {
	Range, Revision uint64
	// Key is nil but where a watch stands between the events of one revision.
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
		Took:           time.Duration(wire.GetMicros().GetTotal()) * time.Microsecond,
		Context:        wire.GetContext(),
	}
}

func readEntry(wire *pb.KeyValue) Entry {
	it := Entry{
		Key:      string(wire.GetKey()),
		Value:    wire.GetValue(),
		Revision: wire.GetRevision(),
		Dot:      wire.GetDot(),
		Siblings: int(wire.GetSiblings()),
	}
	if wire.GetExpiresAt() != 0 {
		it.ExpiresAt = time.UnixMicro(int64(wire.GetExpiresAt()))
	}
	return it
}

func readEntries(wire []*pb.KeyValue) []Entry {
	entries := make([]Entry, len(wire))
	for i, entry := range wire {
		entries[i] = readEntry(entry)
	}
	return entries
}

// readOptional returns nil where nothing was sent.
func readOptional(wire *pb.KeyValue) *Entry {
	if wire == nil {
		return nil
	}
	entry := readEntry(wire)
	return &entry
}

func readEvent(wire *pb.WatchEvent) Event {
	return Event{
		Entry:      readEntry(wire.Entry),
		Deleted:    wire.Kind == pb.WatchEvent_KIND_DELETE,
		Previous:   readOptional(wire.Previous),
		Concurrent: readEntries(wire.Siblings),
	}
}

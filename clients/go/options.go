package quorate

import (
	"math"
	"time"

	pb "quorate/internal/proto"
)

// Option configures one request. Each option lists the methods that accept it; other methods return an error.
type Option struct {
	name    string
	methods methods
	set     func(*settings) error
}

type methods uint

const (
	gets methods = 1 << iota
	puts
	deletes
	swaps
	scans
	watches
	transactions
	transactionPuts
	updates
	queries
	merges
	touches
	lists
)

var methodNames = map[methods]string{
	gets: "Get", puts: "Put", deletes: "Delete", swaps: "CompareAndSet", scans: "Scan", watches: "Watch",
	transactions: "Transact", transactionPuts: "OpPutWith", updates: "Update", queries: "Query",
	merges: "ReadModifyWrite", touches: "Touch", lists: "List",
}

// settings holds the combined options of a request.
type settings struct {
	rungs           []*pb.Rung
	fence           bool
	bestAvailable   bool
	revision        uint64
	ttlMillis       uint64
	keepTTL         bool
	replaceSiblings bool
	lease           uint64
	seen            []byte
	requestID       RequestID
	prefix          string
	delimiter       string
	start, end      string
	limit           int
	reverse         bool
	keysOnly        bool
	oneKey          bool
	previous        bool
	perRange        bool
	positions       []Position

	// The absolute expiry of a merged value, which overrides ttlMillis; 0: never.
	expiresAtMicros *uint64
}

func readOptions(method methods, options []Option) (*settings, error) {
	s := &settings{limit: -1}
	for _, option := range options {
		if option.methods&method == 0 {
			return nil, invalid("option", "%s is not valid for %s", option.name, methodNames[method])
		}
		if err := option.set(s); err != nil {
			return nil, err
		}
	}
	return s, nil
}

// Level sets the consistency level or ladder, such as `stale` or `linearizable@200ms > eventual:one`. The default is
// the keyspace's level: linearizable, or eventual:quorum in eventual keyspaces. The receipt reports the level achieved.
// For all methods except Watch.
func Level(ladder string) Option {
	return Option{"Level", ^(watches | transactionPuts), func(s *settings) (err error) {
		s.rungs, err = parseLadder(ladder)
		return err
	}}
}

// linearizable is the level of the requests that the library makes for locks, elections and configuration.
var linearizable = Level("linearizable")

// Fence makes a linearizable request see all eventual writes of the key already acknowledged by a majority. For Get,
// Put, Delete, CompareAndSet and Touch.
func Fence() Option {
	return Option{"Fence", gets | puts | deletes | swaps | touches, func(s *settings) error {
		s.fence = true
		return nil
	}}
}

// BestAvailable returns the best available data instead of an error if the session guarantee cannot be met. The receipt
// reports what is missing. For Get.
func BestAvailable() Option {
	return Option{"BestAvailable", gets, func(s *settings) error { s.bestAvailable = true; return nil }}
}

// At reads at the given revision. For Get, Scan, List and Query.
func At(revision uint64) Option {
	return Option{"At", gets | scans | lists | queries, func(s *settings) error { s.revision = revision; return nil }}
}

// TTL sets the key's time to live, at least 1 ms. The default is the keyspace's TTL. For Put, CompareAndSet, Update,
// OpPutWith, ReadModifyWrite and Touch.
func TTL(ttl time.Duration) Option {
	return Option{"TTL", puts | swaps | updates | transactionPuts | merges | touches, func(s *settings) error {
		if ttl < time.Millisecond {
			return invalid("ttl", "%v; allowed: 1ms or more", ttl)
		}
		s.ttlMillis = uint64(ttl.Milliseconds())
		return nil
	}}
}

// KeepTTL makes an existing key keep its expiry, and its lease unless WithLease is set. TTL then applies only to a new
// key, which needs a TTL or a lease (KEY_NOT_FOUND). It is linearizable only. For Put and CompareAndSet.
func KeepTTL() Option {
	return Option{"KeepTTL", puts | swaps, func(s *settings) error { s.keepTTL = true; return nil }}
}

// WithLease attaches the key to a lease, so that it is deleted when the lease ends. For Put, CompareAndSet and
// OpPutWith.
func WithLease(lease *Lease) Option {
	return Option{"WithLease", puts | swaps | transactionPuts, func(s *settings) error {
		s.lease = lease.ID
		return nil
	}}
}

// Seen makes a write replace exactly the values seen by the get that returned this Receipt.Context. At every level,
// the others remain as siblings, so an empty context replaces nothing. By default, a write replaces the values that its
// level sees. Strong keyspaces refuse a context: use CompareAndSet. For Put, Delete and Update.
func Seen(context []byte) Option {
	return Option{"Seen", puts | deletes | updates, func(s *settings) error {
		s.seen = append([]byte{}, context...) // Never nil, which would mean the default.
		return nil
	}}
}

// As retries a write under the Request ID of an earlier error, so that it is applied at most once. For Put, Delete,
// CompareAndSet, Touch and Transact.
func As(id RequestID) Option {
	return Option{"As", puts | deletes | swaps | touches | transactions, func(s *settings) error {
		s.requestID = id
		return nil
	}}
}

// IfRevision deletes the key only if it has this revision, and otherwise fails with the reason COMPARE_FAILED. For
// Delete.
func IfRevision(revision uint64) Option {
	return Option{"IfRevision", deletes, func(s *settings) error { s.revision = revision; return nil }}
}

// ReplaceSiblings lets a write on the condition of a key's revision replace all siblings of that key. Pass it if the
// write merges them. Otherwise the write fails with the reason TOO_MANY_SIBLINGS if there are any, and first reads the
// key, unless this client has just read that revision. For CompareAndSet, Delete and Transact.
func ReplaceSiblings() Option {
	return Option{"ReplaceSiblings", swaps | deletes | transactions, func(s *settings) error {
		s.replaceSiblings = true
		return nil
	}}
}

// Between selects the keys in [start, end). An empty end means no upper bound. Use it with an empty prefix. For Scan,
// ScanPages and Watch.
func Between(start, end string) Option {
	return Option{"Between", scans | watches, func(s *settings) error { s.start, s.end = start, end; return nil }}
}

// Prefix selects only the keys that start with prefix. For Query and QueryPages.
func Prefix(prefix string) Option {
	return Option{"Prefix", queries, func(s *settings) error { s.prefix = prefix; return nil }}
}

// Delimiter sets what separates the levels of keys: 1 to 16 bytes. The default is "/". For List.
func Delimiter(delimiter string) Option {
	return Option{"Delimiter", lists, func(s *settings) error {
		if delimiter == "" {
			return invalid("delimiter", "empty; allowed: 1 to 16 bytes")
		}
		s.delimiter = delimiter
		return nil
	}}
}

// Limit sets the maximum number of entries. For scans and queries.
func Limit(entries int) Option {
	return Option{"Limit", scans | queries, func(s *settings) error {
		if entries < 0 || entries > math.MaxInt32 {
			return invalid("limit", "%d; allowed: 0 to %d", entries, math.MaxInt32)
		}
		s.limit = entries
		return nil
	}}
}

// Reverse iterates in descending key order. For Scan and ScanPages.
func Reverse() Option {
	return Option{"Reverse", scans, func(s *settings) error { s.reverse = true; return nil }}
}

// KeysOnly omits the values. For scans, queries and List.
func KeysOnly() Option {
	return Option{"KeysOnly", scans | lists | queries, func(s *settings) error { s.keysOnly = true; return nil }}
}

// OneKey watches a single key instead of a prefix. For Watch.
func OneKey() Option {
	return Option{"OneKey", watches, func(s *settings) error { s.oneKey = true; return nil }}
}

// From also delivers past events from this revision on, within the keyspace's retained history. For Watch.
func From(revision uint64) Option {
	return Option{"From", watches, func(s *settings) error { s.revision = revision; return nil }}
}

// After resumes from the positions of an earlier watch on the same keys. For Watch.
func After(positions []Position) Option {
	return Option{"After", watches, func(s *settings) error { s.positions = positions; return nil }}
}

// Previous includes the previous entry in each event. For Watch.
func Previous() Option {
	return Option{"Previous", watches, func(s *settings) error { s.previous = true; return nil }}
}

// PerRange orders events only within each range, so that no range waits for another. A transaction may then arrive in
// parts. Resume with After, not with From. For Watch.
func PerRange() Option {
	return Option{"PerRange", watches, func(s *settings) error { s.perRange = true; return nil }}
}

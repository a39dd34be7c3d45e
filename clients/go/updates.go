package quorate

import (
	"context"
	"maps"
	"slices"

	pb "quorate/internal/proto"
)

// Change is an update of a counter, set or map (a CRDT), for Client.Update.
type Change struct{ wire *pb.Change }

// Increment adds amount, which may be negative, to a counter.
func Increment(amount int64) Change {
	return Change{&pb.Change{Change: &pb.Change_Increment{Increment: amount}}}
}

// AddElements adds elements to a set.
func AddElements(elements ...string) Change {
	return Change{&pb.Change{Change: &pb.Change_Add{Add: elementsOf(elements)}}}
}

// RemoveElements removes elements from a set. Concurrent additions are kept.
func RemoveElements(elements ...string) Change {
	return Change{&pb.Change{Change: &pb.Change_Remove{Remove: elementsOf(elements)}}}
}

// Fields changes fields of a map. A field can hold a value, a counter, a set or another map.
func Fields(changes map[string]Change) Change {
	fields := &pb.Change_Fields{}
	for _, name := range slices.Sorted(maps.Keys(changes)) {
		fields.Fields = append(fields.Fields, &pb.Change_Field{Name: []byte(name), Change: changes[name].wire})
	}
	return Change{&pb.Change{Change: &pb.Change_Fields_{Fields: fields}}}
}

// PutField sets a map field. Concurrent values are all kept.
func PutField(value []byte) Change { return Change{&pb.Change{Change: &pb.Change_Put{Put: value}}} }

// PutFieldLatest sets a map field. Reads list the latest of concurrent values first.
func PutFieldLatest(value []byte) Change {
	return Change{&pb.Change{Change: &pb.Change_PutLatest{PutLatest: value}}}
}

// DeleteField removes a map field. Concurrent changes are kept.
func DeleteField() Change { return Change{&pb.Change{Change: &pb.Change_Delete{Delete: true}}} }

// Typed is the merged state of a counter, set or map, or of a map field. Parts that were never written are zero.
type Typed struct {
	// Counter is the sum of all increments.
	Counter int64
	// Elements are the sorted elements of a set.
	Elements []string
	// Fields are the fields of a map.
	Fields map[string]Typed
	// Values are the values of a map field; more than one after concurrent writes.
	Values [][]byte
}

// Updated is the result of Update.
type Updated struct {
	// Typed is the resulting state on the node that accepted the update.
	Typed
	Receipt Receipt
}

// Update changes a counter, set or map. Read it with Get, in Got.Typed. It fails with the reason POLICY_MISMATCH unless
// the keyspace has the matching conflict policy.
//
// A change that contains an increment is not retried once it may have been received: it fails with EffectUnknown.
//
// Options: Level, Seen, and TTL, which applies to the parts that are added. An existing counter keeps its expiry.
func (c *Client) Update(ctx context.Context, key string, change Change, options ...Option) (*Updated, error) {
	set, err := readOptions(updates, options)
	if err != nil {
		return nil, err
	}
	request := &pb.UpdateRequest{
		Keyspace: c.keyspace, Key: []byte(key), Change: change.wire, TtlMs: set.ttlMillis, Context: set.seen,
		Consistency: c.consistency(set, false),
	}
	response, err := run(ctx, c, request, RequestID{}, services.Update)
	if err != nil {
		return nil, err
	}
	return &Updated{Typed: readTyped(response.Typed), Receipt: readReceipt(response.Receipt)}, nil
}

// hasIncrements reports whether a request contains an increment, and is therefore not idempotent.
func hasIncrements(request any) bool {
	update, ok := request.(*pb.UpdateRequest)
	return ok && containsIncrement(update.Change)
}

func containsIncrement(change *pb.Change) bool {
	_, isIncrement := change.GetChange().(*pb.Change_Increment)
	return isIncrement || slices.ContainsFunc(change.GetFields().GetFields(), func(field *pb.Change_Field) bool {
		return containsIncrement(field.Change)
	})
}

func elementsOf(elements []string) *pb.Change_Elements {
	wire := &pb.Change_Elements{}
	for _, element := range elements {
		wire.Elements = append(wire.Elements, []byte(element))
	}
	return wire
}

func readTyped(wire *pb.TypedValue) Typed {
	typed := readField(&pb.TypedValue_Field{Elements: wire.GetSet().GetElements(), Fields: wire.GetMap().GetFields()})
	typed.Counter = wire.GetCounter()
	return typed
}

func readField(wire *pb.TypedValue_Field) Typed {
	typed := Typed{Counter: wire.GetCounter(), Values: wire.Values}
	for _, element := range wire.Elements {
		typed.Elements = append(typed.Elements, string(element))
	}
	if len(wire.Fields) > 0 {
		typed.Fields = make(map[string]Typed, len(wire.Fields))
	}
	for _, field := range wire.Fields {
		typed.Fields[string(field.Name)] = readField(field)
	}
	return typed
}

package quorate

import (
	"context"
	"slices"

	pb "quorate/internal/proto"
)

// Transaction atomically executes Then if all conditions hold, and Else otherwise. Without conditions, it is an atomic
// multi-key write.
type Transaction struct {
	If         []Condition
	Then, Else []Operation
}

// Condition is the expected state of a key.
type Condition struct {
	Key    string
	Expect Expect
}

// Operation is a step of a transaction.
type Operation struct{ wire *pb.Operation }

// OpPut writes a key.
func OpPut(key string, value []byte) Operation {
	return Operation{&pb.Operation{Operation: &pb.Operation_Put_{
		Put: &pb.Operation_Put{Key: []byte(key), Value: value},
	}}}
}

// OpDelete deletes a key.
func OpDelete(key string) Operation {
	return Operation{&pb.Operation{Operation: &pb.Operation_Delete_{
		Delete: &pb.Operation_Delete{Key: []byte(key)},
	}}}
}

// OpGet reads a key.
func OpGet(key string) Operation {
	return Operation{&pb.Operation{Operation: &pb.Operation_Get_{Get: &pb.Operation_Get{Key: []byte(key)}}}}
}

// Transacted is the result of Transact.
type Transacted struct {
	// Succeeded reports whether all conditions held and Then was executed.
	Succeeded bool
	// Revision is the revision of all of the transaction's writes.
	Revision uint64
	// Entries has one item per executed operation: the entry that a get found, otherwise nil.
	Entries []*Entry
	Receipt Receipt
}

// Transact executes a transaction. A failed condition is not an error; check Transacted.Succeeded. If the keyspace has
// a quota, all keys must be in one range.
//
// Options: Level, As.
func (c *Client) Transact(ctx context.Context, transaction Transaction, options ...Option) (*Transacted, error) {
	set, err := readOptions(transactions, options)
	if err != nil {
		return nil, err
	}
	request := &pb.TxnRequest{
		Keyspace: c.keyspace, Then: operationsOf(transaction.Then), Otherwise: operationsOf(transaction.Else),
		Consistency: c.consistency(set, false),
	}
	for _, condition := range transaction.If {
		request.Compare = append(request.Compare, &pb.Compare{
			Key: []byte(condition.Key), Expect: condition.Expect.state(),
		})
	}
	response, err := run(ctx, c, request, set.requestID, services.Txn)
	if err != nil {
		return nil, err
	}
	transacted := &Transacted{
		Succeeded: response.Succeeded, Revision: response.Revision, Receipt: readReceipt(response.Receipt),
	}
	for _, result := range response.Results {
		transacted.Entries = append(transacted.Entries, readOptional(result.Entry))
	}
	return transacted, nil
}

func operationsOf(operations []Operation) []*pb.Operation {
	wire := make([]*pb.Operation, len(operations))
	for i, operation := range operations {
		wire[i] = operation.wire
	}
	return wire
}

// writesAny reports whether a transaction may write something.
func writesAny(request *pb.TxnRequest) bool {
	return slices.ContainsFunc(slices.Concat(request.Then, request.Otherwise), func(op *pb.Operation) bool {
		return op.GetGet() == nil
	})
}

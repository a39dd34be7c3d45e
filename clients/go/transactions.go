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
type Operation struct {
	wire *pb.Operation
	// An invalid option, which Transact reports.
	err error
}

// OpPut writes a key.
func OpPut(key string, value []byte) Operation { return OpPutWith(key, value) }

// OpPutWith writes a key.
//
// Options: TTL, WithLease.
func OpPutWith(key string, value []byte, options ...Option) Operation {
	set, err := readOptions(transactionPuts, options)
	if err != nil {
		return Operation{err: err}
	}
	return Operation{wire: &pb.Operation{Operation: &pb.Operation_Put_{
		Put: &pb.Operation_Put{Key: []byte(key), Value: value, TtlMs: set.ttlMillis, Lease: set.lease},
	}}}
}

// OpDelete deletes a key.
func OpDelete(key string) Operation {
	return Operation{wire: &pb.Operation{Operation: &pb.Operation_Delete_{
		Delete: &pb.Operation_Delete{Key: []byte(key)},
	}}}
}

// OpGet reads a key.
func OpGet(key string) Operation {
	return Operation{wire: &pb.Operation{Operation: &pb.Operation_Get_{Get: &pb.Operation_Get{Key: []byte(key)}}}}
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

// Transact executes a transaction. A failed condition is not an error; check Transacted.Succeeded.
//
// Options: Level, ReplaceSiblings, As.
func (c *Client) Transact(ctx context.Context, transaction Transaction, options ...Option) (*Transacted, error) {
	set, err := readOptions(transactions, options)
	if err != nil {
		return nil, err
	}
	for _, operation := range slices.Concat(transaction.Then, transaction.Else) {
		if operation.err != nil {
			return nil, operation.err
		}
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
	ctx, cancel := context.WithDeadline(ctx, c.link.deadline(ctx))
	defer cancel()
	if err := c.refuseSiblings(ctx, set, replacedVersions(request)...); err != nil {
		return nil, err
	}
	response, err := run(ctx, c, request, set.requestID, services.Txn)
	if err != nil {
		return nil, err
	}
	transacted := &Transacted{
		Succeeded: response.Succeeded, Revision: response.Revision, Receipt: readReceipt(response.Receipt),
	}
	for _, result := range response.Results {
		if result.Error != nil {
			return nil, lostResult(request, response.Succeeded, result.Error)
		}
		transacted.Entries = append(transacted.Entries, readOptional(result.Entry))
	}
	return transacted, nil
}

// lostResult is the error for a replayed get whose result is no longer retained. It must not look like a missing key.
func lostResult(request *pb.TxnRequest, succeeded bool, wire *pb.Error) *Error {
	branch, ran := "Else", request.Otherwise
	if succeeded {
		branch, ran = "Then", request.Then
	}
	message := "the transaction ran " + branch + ", but a result is lost: " + wire.Message
	err := &Error{Reason: wire.Reason, Effect: EffectNone, Message: message}
	if writesAny(&pb.TxnRequest{Then: ran}) {
		err.Effect = EffectApplied
	}
	return err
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

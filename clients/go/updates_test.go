package quorate

import (
	"context"
	"errors"
	"sync/atomic"
	"testing"

	pb "quorate/internal/proto"
)

func (n *node) Update(ctx context.Context, _ *pb.UpdateRequest) (*pb.UpdateResponse, error) {
	return &pb.UpdateResponse{}, n.handler(ctx)
}

func (n *node) Txn(context.Context, *pb.TxnRequest) (*pb.TxnResponse, error) {
	results := []*pb.OperationResult{{}, {Error: &pb.Error{Reason: "REVISION_COLLECTED"}}}
	return &pb.TxnResponse{Succeeded: true, Results: results}, nil
}

func TestOnlyUpdatesWithoutIncrementsAreRetriedAfterALostResponse(t *testing.T) {
	for change, expected := range map[Change]string{
		AddElements("a"): "2 applied",
		Increment(1):     "1 unknown",
		Fields(map[string]Change{"a": Increment(1)}): "1 unknown",
	} {
		var calls atomic.Int32
		failOnce := func(ctx context.Context) error {
			if calls.Add(1) == 1 {
				return dropConnection(ctx)
			}
			return nil
		}
		endpoints := []string{startNode(t, failOnce).endpoint, startNode(t, failOnce).endpoint}
		_, err := connectTo(t, Options{Endpoints: endpoints}).Update(t.Context(), "k", change)
		failure := &Error{Effect: EffectApplied}
		errors.As(err, &failure)
		equal(t, words(calls.Load(), failure.Effect), expected)
	}
}

func TestLostResultOfATransactionIsNotAMissingKey(t *testing.T) {
	client := connectTo(t, Options{Endpoints: []string{startNode(t, succeed).endpoint}})
	_, err := client.Transact(t.Context(), Transaction{Then: []Operation{OpDelete("a"), OpGet("b")}})
	failure := &Error{}
	errors.As(err, &failure)
	equal(t, words(failure.Reason, failure.Effect), "REVISION_COLLECTED applied")

	_, err = client.Transact(t.Context(), Transaction{Else: []Operation{OpPutWith("a", nil, TTL(0))}})
	equal(t, hasReason(err, "FIELD_INVALID"), true)
}

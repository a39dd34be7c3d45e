package quorate

// Read, merge and write in one call.

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	pb "quorate/internal/proto"
)

// ReadModifyWrite reads all values of a key, and replaces them with the result of merge. merge receives no values if
// the key does not exist, and several after concurrent writes. If it returns an error, nothing is written, and that
// error is returned. The timeout applies to the whole call.
//
// At linearizable, the call is atomic: after a conflict, merge is called again with the new values, until the timeout
// ends the call with the reason COMPARE_FAILED. At other levels and with ladders, a value that is written in the
// meantime remains as a sibling, for the next merge.
//
// By default, the result expires with the last of the merged values, and never if one of them is permanent. A new key
// gets the keyspace's TTL. The result keeps the key's lease, so an eventual level then fails with the reason
// FIELD_INVALID. The default level is the keyspace's: linearizable, or eventual:quorum in an eventual keyspace.
//
// Options: Level, TTL.
func (c *Client) ReadModifyWrite(
	ctx context.Context, key string, merge func(values [][]byte) ([]byte, error), options ...Option,
) (*Written, error) {
	set, err := readOptions(merges, options)
	if err != nil {
		return nil, err
	}
	deadline := c.link.deadline(ctx)
	ctx, cancel := context.WithDeadline(ctx, deadline)
	defer cancel()
	for conflicts := 0; ; conflicts++ {
		read, err := c.readToMerge(ctx, key, set)
		if err != nil {
			return nil, err
		}
		got := readGot(key, read)
		value, err := merge(got.Values())
		if err != nil {
			return nil, err
		}
		write := &settings{rungs: set.rungs, ttlMillis: set.ttlMillis, lease: read.Lease}
		if write.ttlMillis == 0 && got.Found {
			expiry := lastExpiryMicros(read)
			write.expiresAtMicros = &expiry
		}
		// Only a strong keyspace returns no context.
		if isEventualRead(read) || len(got.Receipt.Context) > 0 && slices.ContainsFunc(set.rungs, isNotLinearizable) {
			write.seen = got.Receipt.Context
			return c.put(ctx, key, value, write)
		}
		expect := Absent()
		if got.Found {
			expect = Revision(got.Revision)
		}
		swapped, err := c.compareAndSet(ctx, key, expect, value, write)
		if err != nil && !hasLeaseEnded(err) {
			return nil, err
		}
		if err == nil && swapped.Succeeded {
			return &Written{Revision: swapped.Revision, Receipt: swapped.Receipt}, nil
		}
		pause := jittered(backoff(conflicts))
		if pause+retryTimeMin >= time.Until(deadline) {
			return nil, &Error{
				Reason: "COMPARE_FAILED", Effect: EffectNone, Retryable: true, Attempts: conflicts + 1,
				Message: fmt.Sprintf("failed to write the key: it changed during each of %d attempt(s)", conflicts+1),
				cause:   context.DeadlineExceeded,
			}
		}
		wait(ctx, pause)
	}
}

func isNotLinearizable(rung *pb.Rung) bool { return rung.Level != pb.Level_LEVEL_LINEARIZABLE }

func isEventualRead(read *pb.GetResponse) bool {
	return read.GetReceipt().GetLevel().GetLevel() == pb.Level_LEVEL_EVENTUAL
}

// hasLeaseEnded reports whether a write had no effect because the key's lease has ended in another range. The key's
// value is then about to be removed.
func hasLeaseEnded(err error) bool {
	var failure *Error
	return errors.As(err, &failure) && failure.Reason == "LEASE_NOT_FOUND" && failure.Effect == EffectNone
}

// readToMerge reads a key at the level of a write. Without one, it uses the keyspace's default, even in a session.
func (c *Client) readToMerge(ctx context.Context, key string, write *settings) (*pb.GetResponse, error) {
	read := &settings{}
	for _, rung := range write.rungs {
		read.rungs = append(read.rungs, readRung(rung))
	}
	request := &pb.GetRequest{
		Keyspace: c.keyspace, Key: []byte(key), Consistency: c.consistency(read, false), WithLease: true,
	}
	return run(ctx, c, request, RequestID{}, services.Get)
}

// readRung returns a copy of a rung without what applies only to writes.
func readRung(rung *pb.Rung) *pb.Rung {
	rung = proto.CloneOf(rung)
	rung.Strict, rung.Ack = false, pb.Ack_ACK_DISK
	return rung
}

// lastExpiryMicros returns when the last value of a read expires, or 0 if one never does.
func lastExpiryMicros(read *pb.GetResponse) uint64 {
	var lastMicros uint64
	for _, entry := range append([]*pb.KeyValue{read.Entry}, read.Siblings...) {
		if entry.GetExpiresAt() == 0 {
			return 0
		}
		lastMicros = max(lastMicros, entry.ExpiresAt)
	}
	return lastMicros
}

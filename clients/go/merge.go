package quorate

// Read, merge and write in one call.

import (
	"context"
	"fmt"
	"time"

	"google.golang.org/protobuf/proto"

	pb "quorate/internal/proto"
)

// ReadModifyWrite reads all values of a key, and replaces them with the result of merge. merge receives no values if
// the key does not exist, and several after concurrent writes. If it returns an error, nothing is written, and that
// error is returned. The timeout applies to the whole call.
//
// A value that is written in the meantime remains as a sibling, for the next merge. A strong keyspace has no siblings:
// there, merge is called again with the new value, until the timeout ends the call with the reason COMPARE_FAILED.
//
// The default level is eventual:quorum, or linearizable in a strong keyspace. By default, the result expires with the
// last of the merged values. If one of them is permanent, or there are none, it is permanent unless the keyspace has a
// TTL. It is not attached to a lease.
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
		write := &settings{rungs: set.rungs, ttlMillis: set.ttlMillis}
		if write.ttlMillis == 0 {
			write.ttlMillis = remainingTTLMillis(read)
		}
		if len(got.Receipt.Context) > 0 { // Only a strong keyspace returns none.
			write.seen = got.Receipt.Context
			return c.put(ctx, key, value, write)
		}
		expect := Absent()
		if got.Found {
			expect = Revision(got.Revision)
		}
		swapped, err := c.compareAndSet(ctx, key, expect, value, write)
		if err != nil {
			return nil, err
		}
		if swapped.Succeeded {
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

// readToMerge reads a key at the level of a write. If that has no level, it sets the default for the keyspace.
func (c *Client) readToMerge(ctx context.Context, key string, write *settings) (*pb.GetResponse, error) {
	if len(write.rungs) == 0 {
		write.rungs = []*pb.Rung{{Level: pb.Level_LEVEL_EVENTUAL, Copies: pb.Copies_COPIES_QUORUM}}
		response, err := c.readToMerge(ctx, key, write)
		if !hasReason(err, "LEVEL_NOT_SERVED") {
			return response, err
		}
		write.rungs = []*pb.Rung{{Level: pb.Level_LEVEL_LINEARIZABLE}}
	}
	read := &settings{}
	for _, rung := range write.rungs {
		read.rungs = append(read.rungs, readRung(rung))
	}
	request := &pb.GetRequest{Keyspace: c.keyspace, Key: []byte(key), Consistency: c.consistency(read, true)}
	return run(ctx, c, request, RequestID{}, services.Get)
}

// readRung returns a copy of a rung without what applies only to writes.
func readRung(rung *pb.Rung) *pb.Rung {
	rung = proto.CloneOf(rung)
	rung.Strict, rung.Ack = false, pb.Ack_ACK_DISK
	return rung
}

// remainingTTLMillis returns the TTL with which a write expires with the last value of a read. It returns 0 if there
// are no values, or one never expires.
func remainingTTLMillis(read *pb.GetResponse) uint64 {
	var lastMicros uint64
	for _, entry := range append([]*pb.KeyValue{read.Entry}, read.Siblings...) {
		if entry.GetExpiresAt() == 0 {
			return 0
		}
		lastMicros = max(lastMicros, entry.ExpiresAt)
	}
	nowMicros := read.ReadAt
	if nowMicros == 0 { // Servers before 0.5.0 do not report it.
		nowMicros = uint64(time.Now().UnixMicro())
	}
	return max(1, (lastMicros-min(nowMicros, lastMicros))/1000)
}

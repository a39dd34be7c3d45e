package quorate

// Keeps a write on the condition of a revision from replacing siblings that its caller may not have seen. One revision
// covers all values of a key, so the servers accept such a write. The client therefore reads the key first. That is not
// a race: a new sibling changes the revision.

import (
	"context"
	"fmt"
	"hash/maphash"
	"sync/atomic"

	"google.golang.org/grpc/codes"

	pb "quorate/internal/proto"
)

// The number of keys for which a client remembers that a get found no siblings.
const singleValuesMax = 1024

var singleValuesSeed = maphash.MakeSeed()

// keyVersion is a key at a revision.
type keyVersion struct {
	key      string
	revision uint64
}

// singleValues holds the versions that recent gets found without siblings, so that a write after a get needs no second
// read. It is a direct-mapped cache of 64-bit fingerprints.
type singleValues [singleValuesMax]atomic.Uint64

// record notes the result of a get. Only the revisions of the log identify a version.
func (s *singleValues) record(keyspace, key string, read *pb.GetResponse) {
	if read.Found && len(read.Siblings) == 0 && !isEventualRead(read) {
		slot, fingerprint := s.slot(keyspace, keyVersion{key, read.Entry.GetRevision()})
		slot.Store(fingerprint)
	}
}

func (s *singleValues) contains(keyspace string, version keyVersion) bool {
	slot, fingerprint := s.slot(keyspace, version)
	return slot.Load() == fingerprint
}

func (s *singleValues) slot(keyspace string, version keyVersion) (*atomic.Uint64, uint64) {
	hash := maphash.Comparable(singleValuesSeed, [2]string{keyspace, version.key})
	return &s[hash%singleValuesMax], hash ^ version.revision
}

// refuseSiblings fails with the reason TOO_MANY_SIBLINGS if one of the versions that a write replaces has siblings. A
// revision of 0 is no condition.
func (c *Client) refuseSiblings(ctx context.Context, set *settings, replaced ...keyVersion) error {
	// The first attempt of a retried write has passed the check, and a failed read would hide its effect.
	if set.replaceSiblings || set.requestID != (RequestID{}) {
		return nil
	}
	for _, version := range replaced {
		if version.revision == 0 || c.link.singleValues.contains(c.keyspace, version) {
			continue
		}
		got, err := c.withoutSession().Get(ctx, version.key)
		if err != nil {
			return err
		}
		if got.Revision == version.revision && len(got.Concurrent) > 0 {
			return &Error{
				Reason: "TOO_MANY_SIBLINGS", Effect: EffectNone, Code: codes.FailedPrecondition,
				Message: fmt.Sprintf("failed to write %q: revision %d has %d concurrent values; nothing was written. "+
					"Merge them, and pass ReplaceSiblings()", version.key, version.revision, len(got.Concurrent)+1),
			}
		}
		// Only a strong keyspace, which has no siblings, returns no context.
		if len(got.Receipt.Context) == 0 {
			break
		}
	}
	return nil
}

// replacedVersions returns the keys that a transaction writes if they have the expected revisions.
func replacedVersions(request *pb.TxnRequest) []keyVersion {
	if len(request.Compare) == 0 {
		return nil
	}
	written := map[string]bool{}
	for _, operation := range request.Then {
		written[string(operation.GetPut().GetKey())] = true
		written[string(operation.GetDelete().GetKey())] = true
	}
	var versions []keyVersion
	for _, compare := range request.Compare {
		if key := string(compare.Key); key != "" && written[key] {
			versions = append(versions, keyVersion{key, compare.Expect.GetRevision()})
		}
	}
	return versions
}

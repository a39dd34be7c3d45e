package quorate

// Tests of changing a key's TTL without its value, and its value without its TTL.

import (
	"testing"
	"time"
)

func TestTouchSetsTheTTLAndKeepsTheValue(t *testing.T) {
	t.Parallel()
	client, ctx := connect(t), withTimeout(t, conditionTimeout)
	missing, err := client.Touch(ctx, "touch", TTL(time.Hour))
	must(t, err)
	equal(t, words(missing.Found, missing.Revision), "false 0")
	_, err = client.Put(ctx, "touch", []byte("v"), TTL(time.Hour))
	must(t, err)
	id := As(client.link.shared.identity.allocate())
	touched, err := client.Touch(ctx, "touch", TTL(10*time.Hour), id)
	must(t, err)
	again, err := client.Touch(ctx, "touch", TTL(10*time.Hour), id)
	must(t, err)
	equal(t, words(touched.Found, again.Found, again.Receipt.Replayed), "true true true")
	got, err := client.Get(ctx, "touch")
	must(t, err)
	equal(t, words(string(got.Value), got.Revision), words("v", touched.Revision))
	equal(t, time.Until(got.ExpiresAt).Round(time.Hour), 10*time.Hour)
	_, err = client.Touch(ctx, "touch") // The keyspace has no default.
	equal(t, hasReason(err, "FIELD_INVALID"), true)
}

func TestKeepTTLKeepsTheExpiryOrFails(t *testing.T) {
	t.Parallel()
	client, ctx := connect(t), withTimeout(t, conditionTimeout)
	_, err := client.Put(ctx, "keep", []byte("1"), TTL(time.Hour), KeepTTL())
	must(t, err)
	first, err := client.Get(ctx, "keep")
	must(t, err)
	_, err = client.Put(ctx, "keep", []byte("2"), TTL(10*time.Hour), KeepTTL())
	must(t, err)
	_, err = client.CompareAndSet(ctx, "keep", Value([]byte("2")), []byte("3"), KeepTTL())
	must(t, err)

	_, eventual := client.Put(ctx, "keep", nil, KeepTTL(), Level("eventual:one"))
	_, transaction := client.Transact(ctx, Transaction{Then: []Operation{OpPutWith("keep", nil, KeepTTL())}})
	_, merge := client.ReadModifyWrite(ctx, "keep", addLetter('a'), KeepTTL())
	_, update := client.Update(ctx, "keep", Increment(1), KeepTTL())
	for _, err := range []error{eventual, transaction, merge, update} {
		equal(t, hasReason(err, "FIELD_INVALID"), true)
	}
	last, err := client.Get(ctx, "keep")
	must(t, err)
	equal(t, first.ExpiresAt.IsZero(), false)
	equal(t, words(string(last.Value), last.ExpiresAt), words("3", first.ExpiresAt))
}

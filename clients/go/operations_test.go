package quorate

import (
	"bytes"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"
)

func TestPutGetAndDelete(t *testing.T) {
	client, ctx := connect(t), t.Context()
	written, err := client.Put(ctx, "ops/a", []byte("1"), TTL(time.Hour))
	must(t, err)
	got, err := client.Get(ctx, "ops/a")
	must(t, err)
	equal(t, words(got.Found, got.Key, string(got.Value), got.Revision), words(true, "ops/a", "1", written.Revision))
	equal(t, time.Until(got.ExpiresAt) > 50*time.Minute, true)
	_, err = client.Put(ctx, "ops/a", []byte("2"))
	must(t, err)
	got, err = client.Get(ctx, "ops/a", At(written.Revision))
	must(t, err)
	equal(t, string(got.Value), "1")

	_, err = client.Delete(ctx, "ops/a", IfRevision(written.Revision))
	equal(t, failed(t, err).Reason, "COMPARE_FAILED")
	for _, existed := range []bool{true, false} {
		deleted, err := client.Delete(ctx, "ops/a")
		must(t, err)
		equal(t, deleted.Existed, existed)
	}
	got, err = client.Get(ctx, "ops/a")
	must(t, err)
	equal(t, got.Found, false)
}

func TestCompareAndSetWritesOnlyOnAMatch(t *testing.T) {
	client, ctx := connect(t), t.Context()
	for _, step := range []struct {
		expect  Expect
		value   string
		current string
	}{
		{Absent(), "1", ""},
		{Absent(), "2", "1"},
		{Value([]byte("1")), "3", ""},
		{Revision(7), "4", "3"},
	} {
		swapped, err := client.CompareAndSet(ctx, "cas", step.expect, []byte(step.value))
		must(t, err)
		equal(t, swapped.Succeeded, step.current == "")
		if !swapped.Succeeded {
			equal(t, string(swapped.Current.Value), step.current)
		}
	}
}

func TestTransactionIsAtomic(t *testing.T) {
	client, ctx := connect(t), t.Context()
	transaction := Transaction{
		If:   []Condition{{"txn/a", Absent()}},
		Then: []Operation{OpPut("txn/a", []byte("1")), OpPut("txn/b", []byte("2"))},
		Else: []Operation{OpDelete("txn/b"), OpGet("txn/a"), OpGet("txn/c")},
	}
	done, err := client.Transact(ctx, transaction)
	must(t, err)
	equal(t, done.Succeeded, true)
	got, err := client.Get(ctx, "txn/b")
	must(t, err)
	equal(t, got.Revision, done.Revision)
	done, err = client.Transact(ctx, transaction)
	must(t, err)
	equal(t, done.Succeeded, false)
	equal(t, words(done.Entries[0] == nil, string(done.Entries[1].Value), done.Entries[2] == nil), "true 1 true")
}

func TestReceiptReportsTheLevelAchieved(t *testing.T) {
	client, ctx := connect(t), t.Context()
	written, err := client.Put(ctx, "level", []byte("v"), Level("eventual:quorum"))
	must(t, err)
	equal(t, written.Receipt.Level, "eventual:quorum")
	equal(t, written.Dot != "", true)
	for _, level := range []string{"linearizable", "bounded:5s", "stale", "eventual:all"} {
		got, err := client.Get(ctx, "level", Level(level))
		must(t, err)
		equal(t, got.Receipt.Level, level)
		equal(t, got.Receipt.Node > 0, true)
	}
}

func TestConcurrentValuesAreSiblingsUntilMerged(t *testing.T) {
	client, ctx := connect(t), t.Context()
	level := Level("eventual:all")
	for _, value := range []string{"1", "2"} {
		_, err := client.Put(ctx, "siblings", []byte(value), level, Seen(nil))
		must(t, err)
	}
	got, err := client.Get(ctx, "siblings", level)
	must(t, err)
	equal(t, len(got.Concurrent), 1)
	_, err = client.Put(ctx, "siblings", []byte("3"), level, Seen(got.Receipt.Context))
	must(t, err)
	got, err = client.Get(ctx, "siblings", level)
	must(t, err)
	equal(t, words(string(got.Value), len(got.Concurrent)), "3 0")
}

func TestSessionReadsItsOwnWrites(t *testing.T) {
	client, ctx := connect(t), t.Context()
	session := client.Session(nil)
	for number := range 20 {
		value := fmt.Sprint(number)
		_, err := session.Put(ctx, "session", []byte(value), Level([]string{"eventual:one", "linearizable"}[number%2]))
		must(t, err)
		// Resume the session from its token.
		session = client.Session(session.Token())
		got, err := session.Get(ctx, "session")
		must(t, err)
		equal(t, words(got.Receipt.Level, string(got.Value)), "session "+value)
	}
	equal(t, client.Token() == nil, true)
}

func TestScanSpansMultiplePages(t *testing.T) {
	client, ctx := connect(t), t.Context()
	large := bytes.Repeat([]byte("v"), 900<<10)
	for _, key := range []string{"a", "b", "c", "d", "e", "f"} {
		_, err := client.Put(ctx, "scan/"+key, large)
		must(t, err)
	}
	pages := 0
	for page, err := range client.ScanPages(ctx, "scan/") {
		must(t, err)
		equal(t, page.Receipt.Level, "linearizable")
		pages++
	}
	equal(t, pages > 1, true)
	for _, tc := range []struct {
		prefix   string
		options  []Option
		expected string
	}{
		{"scan/", nil, "abcdef"},
		{"scan/", []Option{Reverse()}, "fedcba"},
		{"scan/", []Option{Limit(5)}, "abcde"},
		{"scan/", []Option{Limit(0)}, ""},
		{"", []Option{Between("scan/b", "scan/d"), KeysOnly()}, "bc"},
	} {
		found := ""
		for entry, err := range client.Scan(ctx, tc.prefix, tc.options...) {
			must(t, err)
			found += strings.TrimPrefix(entry.Key, "scan/")
		}
		equal(t, found, tc.expected)
	}
	for range client.Scan(ctx, "scan/") {
		break
	}
}

func TestInvalidRequestsAreRejected(t *testing.T) {
	client, ctx := connect(t), t.Context()
	nowhere, err := client.Keyspace("nowhere")
	must(t, err)
	for _, tc := range []struct {
		get    func() (*Got, error)
		reason string
	}{
		{func() (*Got, error) { return client.Get(ctx, "k", Level("fast")) }, "FIELD_INVALID"},
		{func() (*Got, error) { return client.Get(ctx, "k", TTL(time.Second)) }, "FIELD_INVALID"},
		{func() (*Got, error) { return client.Get(ctx, "") }, "KEY_EMPTY"},
		{func() (*Got, error) { return nowhere.Get(ctx, "k") }, "KEYSPACE_NOT_FOUND"},
	} {
		_, err := tc.get()
		equal(t, words(failed(t, err).Reason, failed(t, err).Effect), tc.reason+" none")
	}
}

func failed(t *testing.T, err error) *Error {
	t.Helper()
	var failure *Error
	if !errors.As(err, &failure) {
		t.Fatalf("%v is not an *Error", err)
	}
	return failure
}

package quorate

// Tests of writes on the condition of a revision, to keys with siblings.

import (
	"bytes"
	"testing"
)

func TestARevisionReplacesSiblingsOnlyIfAsked(t *testing.T) {
	t.Parallel()
	client, ctx := connect(t), withTimeout(t, conditionTimeout)
	transact := func(key string, revision uint64, operation Operation, options []Option) error {
		transaction := Transaction{If: []Condition{{key, Revision(revision)}}, Then: []Operation{operation}}
		_, err := client.Transact(ctx, transaction, options...)
		return err
	}
	values := func(key string) string {
		got, err := client.Get(ctx, key)
		must(t, err)
		return string(bytes.Join(got.Values(), []byte("|")))
	}
	for key, test := range map[string]struct {
		write    func(key string, revision uint64, options ...Option) error
		expected string
	}{
		"siblings/swap": {func(key string, revision uint64, options ...Option) error {
			_, err := client.CompareAndSet(ctx, key, Revision(revision), []byte("c"), options...)
			return err
		}, "c"},
		"siblings/delete": {func(key string, revision uint64, options ...Option) error {
			_, err := client.Delete(ctx, key, append(options, IfRevision(revision))...)
			return err
		}, ""},
		"siblings/transaction-put": {func(key string, revision uint64, options ...Option) error {
			return transact(key, revision, OpPut(key, []byte("c")), options)
		}, "c"},
		"siblings/transaction-delete": {func(key string, revision uint64, options ...Option) error {
			return transact(key, revision, OpDelete(key), options)
		}, ""},
	} {
		_, err := client.Put(ctx, key, []byte("a"))
		must(t, err)
		equal(t, values(key), "a")
		written, err := client.Put(ctx, key, []byte("b"), Seen(nil))
		must(t, err)
		equal(t, values(key), "b|a")
		equal(t, hasReason(test.write(key, written.Revision), "TOO_MANY_SIBLINGS"), true)
		must(t, transact(key, written.Revision, OpPut(key+"/other", nil), nil))
		equal(t, values(key), "b|a")
		must(t, test.write(key, written.Revision, ReplaceSiblings()))
		equal(t, values(key), test.expected)

		written, err = client.Put(ctx, key, []byte("single"))
		must(t, err)
		must(t, test.write(key, written.Revision))
		equal(t, values(key), test.expected)
	}
}

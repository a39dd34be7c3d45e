package quorate

// Tests of siblings and ReadModifyWrite, against the shared cluster.

import (
	"bytes"
	"context"
	"errors"
	"os/exec"
	"slices"
	"sync"
	"testing"
	"time"
)

// addLetter returns a merge function for sets of letters.
func addLetter(letter byte) func([][]byte) ([]byte, error) {
	return func(values [][]byte) ([]byte, error) {
		letters := append(bytes.Join(values, nil), letter)
		slices.Sort(letters)
		return slices.Compact(letters), nil
	}
}

func connectToNewKeyspace(t *testing.T, name, mode string) *Client {
	connect(t)
	create := []string{"keyspace", "create", name, "--mode", mode, "--endpoints", shared.endpoints()[0]}
	must(t, exec.Command(shared.program, create...).Run())
	return connectTo(t, Options{Endpoints: shared.endpoints(), Keyspace: name, Timeout: conditionTimeout})
}

func TestConcurrentMergesLoseNothing(t *testing.T) {
	t.Parallel()
	readLevels := map[string]string{"strong": "linearizable", "mixed": "eventual:all"}
	for mode, levels := range map[string][]string{
		"strong": {"", "linearizable"},
		"mixed":  {"", "linearizable", "linearizable@5s > eventual:one", "eventual:all,strict,memory"},
	} {
		client := connectToNewKeyspace(t, "merge-"+mode, mode)
		for _, level := range levels {
			var options []Option
			if level != "" {
				options = append(options, Level(level))
			}
			var callers sync.WaitGroup
			for _, letter := range []byte("abcde") {
				callers.Go(func() {
					if _, err := client.ReadModifyWrite(t.Context(), "k"+level, addLetter(letter), options...); err != nil {
						t.Error(mode, level, err)
					}
				})
			}
			callers.Wait()
			_, err := client.ReadModifyWrite(t.Context(), "k"+level, addLetter('f'), options...)
			must(t, err)
			got, err := client.Get(t.Context(), "k"+level, Level(readLevels[mode]))
			must(t, err)
			equal(t, words(mode, level, string(bytes.Join(got.Values(), []byte("|")))), words(mode, level, "abcdef"))
		}
	}
}

func TestAMergeWithoutALevelRunsAgainAfterAConflict(t *testing.T) {
	t.Parallel()
	client, ctx, calls := connect(t), t.Context(), 0
	_, err := client.ReadModifyWrite(ctx, "merge-atomic", func(values [][]byte) ([]byte, error) {
		if calls++; calls == 1 {
			_, err := client.Put(ctx, "merge-atomic", []byte("a"))
			must(t, err)
		}
		return addLetter('b')(values)
	})
	must(t, err)
	got, err := client.Get(ctx, "merge-atomic")
	must(t, err)
	equal(t, words(calls, string(got.Value), got.Siblings), "2 ab 0")
}

func TestAWriteDuringAnEventualMergeRemainsAsASibling(t *testing.T) {
	t.Parallel()
	client, ctx := connectToNewKeyspace(t, "merge-eventual", "eventual"), t.Context()
	_, err := client.ReadModifyWrite(ctx, "merge-siblings", func(values [][]byte) ([]byte, error) {
		equal(t, len(values), 0)
		_, err := client.ReadModifyWrite(ctx, "merge-siblings", addLetter('a'))
		return []byte("b"), err
	})
	must(t, err)
	got, err := client.Get(ctx, "merge-siblings", Level("eventual:quorum"))
	must(t, err)
	equal(t, words(got.Siblings, got.Concurrent[0].Siblings, len(got.Values())), "1 1 2")
}

func TestAMergeKeepsTheTTLAndWritesNothingAfterAnError(t *testing.T) {
	t.Parallel()
	for _, mode := range []string{"strong", "eventual"} {
		client, ctx := connectToNewKeyspace(t, "merge-ttl-"+mode, mode), t.Context()
		merge := func(letter byte, options ...Option) string {
			_, err := client.ReadModifyWrite(ctx, "k", addLetter(letter), options...)
			must(t, err)
			got, err := client.Get(ctx, "k")
			must(t, err)
			return words(string(got.Value), max(0, time.Until(got.ExpiresAt)).Round(time.Hour).Hours())
		}
		equal(t, merge('a'), "a 0")
		equal(t, merge('b', TTL(2*time.Hour)), "ab 2")
		refused := errors.New("refused")
		_, err := client.ReadModifyWrite(ctx, "k", func([][]byte) ([]byte, error) { return []byte("x"), refused })
		equal(t, err, refused)
		equal(t, merge('c'), "abc 2")
		equal(t, merge('d', TTL(time.Hour)), "abcd 1")
	}
}

func TestConflictsEndAMergeAtItsTimeout(t *testing.T) {
	t.Parallel()
	client := connectToNewKeyspace(t, "merge-conflicts", "strong")
	_, err := client.ReadModifyWrite(withTimeout(t, time.Second), "k", func([][]byte) ([]byte, error) {
		_, err := client.Put(t.Context(), "k", nil)
		return nil, err
	})
	equal(t, errors.Is(err, context.DeadlineExceeded), true)
}

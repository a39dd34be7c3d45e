//go:build faults

// Two applications with a bug each. Try `quorate dev test -- go test -count=1 -tags faults -run TestProfile`, and again
// with FIXED=1.
package faults

import (
	"crypto/rand"
	"os"
	"os/exec"
	"strconv"
	"strings"
	"testing"

	"quorate"
)

var isFixed = os.Getenv("FIXED") != ""

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func connect(t *testing.T) *quorate.Client {
	client := must(quorate.Connect(quorate.Options{}))
	t.Cleanup(func() { client.Close() })
	return client
}

// A missed own write: the page after "Save" shows the old name.
func TestProfile(t *testing.T) {
	client, key := connect(t), "profiles/"+rand.Text()
	level := quorate.Level("eventual:one")
	if isFixed {
		client = client.Session(nil)
	}
	for _, name := range []string{"Ada", "Ada Lovelace"} {
		must(client.Put(t.Context(), key, []byte(name), level))
		if shown := string(must(client.Get(t.Context(), key, level)).Value); shown != name {
			t.Fatalf("saved %q, but the page shows %q", name, shown)
		}
	}
}

// A repeated increment: a retry after a lost response counts a vote twice. A set of voters is idempotent.
func TestVotes(t *testing.T) {
	const voters = 5
	kind, vote := "counter", func(string) quorate.Change { return quorate.Increment(1) }
	if isFixed {
		kind, vote = "set", func(voter string) quorate.Change { return quorate.AddElements(voter) }
	}
	name := "votes-" + strings.ToLower(rand.Text())
	must(exec.Command("quorate", "keyspace", "create", name, "--mode", "eventual", "--conflict", kind).Output())
	client := must(connect(t).Keyspace(name)).Session(nil)
	for voter := range voters {
		retry(t, func() (*quorate.Updated, error) {
			return client.Update(t.Context(), "polls/lunch", vote(strconv.Itoa(voter)))
		})
	}
	got := retry(t, func() (*quorate.Got, error) {
		return client.Get(t.Context(), "polls/lunch", quorate.Level("eventual:all"))
	})
	if votes := int(got.Typed.Counter) + len(got.Typed.Elements); votes != voters {
		t.Fatalf("%d voters cast %d votes", voters, votes)
	}
}

func retry[T any](t *testing.T, call func() (T, error)) (result T) {
	var err error
	for range 10 {
		if result, err = call(); err == nil {
			return result
		}
	}
	t.Fatal(err)
	return result
}

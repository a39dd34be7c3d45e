package quorate

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	pb "quorate/internal/proto"
)

func TestLevelsComeBackFromTheWireAsTheyWere(t *testing.T) {
	for _, text := range []string{
		"linearizable", "session", "stale", "bounded:5s", "bounded:1500ms", "eventual:local_quorum", "eventual:local",
		"eventual:quorum,strict,memory", "eventual:3",
	} {
		rungs, err := parseLadder(text)
		must(t, err)
		equal(t, levelText(rungs[0]), text)
	}
	rungs, err := parseLadder("linearizable@200ms > eventual:one")
	must(t, err)
	equal(t, words(len(rungs), rungs[0].BudgetMs, rungs[1].BudgetMs), "2 200 0")
}

func TestWhatIsNoLevelIsRefused(t *testing.T) {
	for _, text := range []string{
		"", "fast", "linearizable@", "stale@0ms", "stale >", "bounded", "bounded:0s", "bounded:5", "bounded:50d",
		"bounded:999999999999999999d", "eventual", "eventual:0", "eventual:256", "eventual:+1", "eventual:one,quick",
		"eventual:one,strict,strict", "stale" + strings.Repeat(" > stale", 8),
	} {
		if _, err := parseLadder(text); err == nil {
			t.Errorf("`%s` was accepted", text)
		}
	}
}

func TestVariablesStandInForWhatIsNotSaid(t *testing.T) {
	t.Setenv("QUORATE_ENDPOINTS", "a:1, b:2")
	t.Setenv("QUORATE_KEYSPACE", "orders")
	t.Setenv("QUORATE_TIMEOUT", "200ms")
	t.Setenv("QUORATE_ACCESS_TOKEN", "secret")
	found := connectTo(t, Options{})
	equal(t, words(found.link.known.endpoints, found.keyspace, found.link.timeout), "a:1, b:2 orders 200ms")
	equal(t, found.link.accessToken, "secret")
	said := connectTo(t, Options{Endpoints: []string{"c:3"}, Keyspace: "docs", Timeout: time.Second})
	equal(t, words(said.link.known.endpoints, said.keyspace, said.link.timeout), "c:3 docs 1s")
}

func TestOptionsThatCannotBeAreRefused(t *testing.T) {
	for _, it := range []struct {
		options Options
		field   string
	}{
		{Options{Endpoints: []string{"localhost"}}, "endpoints"},
		{Options{Endpoints: []string{"localhost:99999"}}, "endpoints"},
		{Options{Endpoints: []string{"https://localhost:1"}}, "endpoints"},
		{Options{Endpoints: []string{"ftp://localhost:1"}}, "endpoints"},
		{Options{Endpoints: make([]string, 65)}, "endpoints"},
		{Options{Keyspace: "No"}, "keyspace"},
		{Options{Timeout: time.Microsecond}, "timeout"},
		{Options{Timeout: 2 * time.Hour}, "timeout"},
		{Options{AccessToken: "two\nlines"}, "access_token"},
		{Options{CertsDir: filepath.Join(t.TempDir(), "nowhere")}, "certs_dir"},
	} {
		_, err := Connect(it.options)
		equal(t, words(failed(t, err).Reason, failed(t, err).Metadata["field"]), "FIELD_INVALID "+it.field)
	}
}

func TestAKeyThatOthersCanReadIsRefused(t *testing.T) {
	path := filepath.Join(t.TempDir(), "client.ada.key")
	must(t, os.WriteFile(path, nil, 0o600))
	must(t, checkSecret(path))
	must(t, os.Chmod(path, 0o644))
	equal(t, strings.Contains(fmt.Sprint(checkSecret(path)), "chmod 600"), true)
}

func TestEndpointsAreAskedByTurnsAndRestAfterAFailure(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		it := newEndpoints([]string{"a:1", "b:2", "c:3"})
		equal(t, words(it.pick(nil), it.pick(nil), it.pick(nil), it.pick(nil)), "0 1 2 0")
		it.rest(1)
		equal(t, it.pick(nil) != 1, true)
		equal(t, it.pick(map[int]bool{0: true, 2: true}), 1)
		time.Sleep(restTime)
		found := map[int]bool{it.pick(nil): true, it.pick(nil): true, it.pick(nil): true}
		equal(t, found[1], true)

		equal(t, words(it.pickAtHand(nil), it.pickAtHand(nil)), "0 0")
		it.rest(0)
		equal(t, it.pickAtHand(nil), 1)
		it.isFine(0)
		equal(t, it.pickAtHand(nil), 1)
	})
}

func TestAWriteOnItsWayNeverFallsBehindTheWindow(t *testing.T) {
	it := &identity{}
	slow := it.nameWrite()
	for range sequenceSpreadMax - 1 {
		name := it.nameWrite()
		equal(t, name.Client, slow.Client)
		it.finish(name)
	}
	fresh := it.nameWrite()
	equal(t, fresh.Client != slow.Client && fresh.Sequence == 1, true)
	it.finish(slow)
	it.finish(fresh)
	for range 2 * sequenceSpreadMax {
		name := it.nameWrite()
		equal(t, name.Client, fresh.Client)
		it.finish(name)
	}
}

func TestANameIsNoOlderThanWhatWasRead(t *testing.T) {
	it := &identity{}
	ahead := it.nameWrite().FirstTried + 60_000_000
	it.observe(ahead)
	it.observe(5)
	equal(t, it.nameWrite().FirstTried, ahead)
}

var (
	lost    = &failure{problem: "reset", isSent: true}
	notSent = &failure{problem: "refused"}
)

func refusal(reason string, effect Effect) *failure { return readFailure(refuse(reason, effect), true) }

// try starts an attempt and records the given failure.
func try(t *testing.T, it *errand, failure *failure) (time.Duration, error) {
	t.Helper()
	_, _, err := it.begin()
	must(t, err)
	return it.failed(failure)
}

func newPut(t *testing.T, endpoints int) *errand {
	t.Helper()
	known := &known{endpoints: newEndpoints(make([]string, endpoints))}
	it, err := newErrand(known, &pb.PutRequest{Key: []byte("k")}, time.Now().Add(5*time.Second), RequestID{})
	must(t, err)
	return it
}

func TestDoubtEndsWithADecisionOfTheRangeAndNothingLess(t *testing.T) {
	for _, it := range []struct {
		first  *failure
		reason string
		effect Effect
	}{
		{notSent, "VALUE_TOO_LONG", EffectNone},
		{lost, "VALUE_TOO_LONG", EffectUnknown},
		{lost, "COMPARE_FAILED", EffectNone},
	} {
		put := newPut(t, 1)
		_, err := try(t, put, it.first)
		must(t, err)
		_, err = try(t, put, refusal(it.reason, EffectNone))
		equal(t, words(failed(t, err).Reason, failed(t, err).Effect), words(it.reason, it.effect))
	}
}

func TestOnlyAWriteThatIsSurelyNotDoneTakesANewName(t *testing.T) {
	below, put := refusal("BELOW_WINDOW", EffectUnknown), newPut(t, 1)
	for sequence := range renamesMax {
		equal(t, put.name.Sequence, uint64(sequence+1))
		pause, err := try(t, put, below)
		must(t, err)
		equal(t, pause, 0)
	}
	_, err := try(t, put, below)
	equal(t, failed(t, err).Reason, "BELOW_WINDOW")

	put = newPut(t, 1)
	_, err = try(t, put, lost)
	must(t, err)
	_, err = try(t, put, below)
	equal(t, failed(t, err).Effect, EffectUnknown)
}

func TestWhatAServerSuggestsIsFollowedWithinBounds(t *testing.T) {
	for _, it := range []struct {
		reason             string
		suggested, longest time.Duration
	}{
		{"OVERLOADED", 700 * time.Millisecond, 700 * time.Millisecond},
		{"OVERLOADED", time.Minute, retryAfterMax},
		{"NO_LEADER", 700 * time.Millisecond, backoffMax},
	} {
		failure := refusal(it.reason, EffectNone)
		failure.retryAfter = it.suggested
		pause, err := try(t, newPut(t, 2), failure)
		must(t, err)
		equal(t, pause >= it.longest/2 && pause <= it.longest, true)
	}
}

func TestAKeyspaceThatOneNodeDoesNotKnowIsAskedForElsewhere(t *testing.T) {
	put, unknown := newPut(t, 2), refusal("KEYSPACE_NOT_FOUND", EffectNone)
	pause, err := try(t, put, unknown)
	must(t, err)
	equal(t, pause, 0)
	_, err = try(t, put, unknown)
	equal(t, failed(t, err).Attempts, 2)
}

func TestAttemptsGetLongerAndAnAnswerSaysMoreThanSilence(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		put := newPut(t, 1)
		_, timeout, err := put.begin()
		must(t, err)
		equal(t, timeout, time.Second)
		time.Sleep(timeout)
		_, err = put.failed(&failure{problem: "late", isSent: true, isTimeout: true})
		must(t, err)
		_, timeout, err = put.begin()
		must(t, err)
		equal(t, timeout, 2*time.Second)
		_, err = put.failed(refusal("NO_MAJORITY", EffectNone))
		must(t, err)
		_, err = try(t, put, lost)
		must(t, err)
		time.Sleep(4 * time.Second)
		_, _, err = put.begin()
		equal(t, words(failed(t, err).Reason, failed(t, err).Effect), "NO_MAJORITY unknown")
		equal(t, errors.Is(err, ErrClosed), false)
	})
}

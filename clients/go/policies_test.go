package quorate

import (
	"crypto/ed25519"
	"crypto/rand"
	"crypto/x509"
	"encoding/binary"
	"encoding/pem"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"
	"unicode/utf16"

	pb "quorate/internal/proto"
)

func TestLevelsRoundTripThroughProtobuf(t *testing.T) {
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

func TestInvalidLevelsAreRejected(t *testing.T) {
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

func TestEnvironmentVariablesProvideDefaults(t *testing.T) {
	t.Setenv("QUORATE_ENDPOINTS", "a:1, b:2")
	t.Setenv("QUORATE_KEYSPACE", "orders")
	t.Setenv("QUORATE_TIMEOUT", "200ms")
	t.Setenv("QUORATE_ACCESS_TOKEN", "secret")
	found := connectTo(t, Options{})
	equal(t, words(found.link.shared.endpoints, found.keyspace, found.link.timeout), "a:1, b:2 orders 200ms")
	equal(t, found.link.accessToken.get(), "secret")
	explicit := connectTo(t, Options{Endpoints: []string{"c:3"}, Keyspace: "docs", Timeout: time.Second})
	equal(t, words(explicit.link.shared.endpoints, explicit.keyspace, explicit.link.timeout), "c:3 docs 1s")
}

func TestInvalidOptionsAreRejected(t *testing.T) {
	for _, tc := range []struct {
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
		_, err := Connect(tc.options)
		equal(t, words(failed(t, err).Reason, failed(t, err).Metadata["field"]), "FIELD_INVALID "+tc.field)
	}
}

func TestWorldReadableKeyIsRejected(t *testing.T) {
	path := filepath.Join(t.TempDir(), "client.ada.key")
	must(t, os.WriteFile(path, nil, 0o600))
	must(t, checkSecret(path))
	must(t, os.Chmod(path, 0o644))
	equal(t, strings.Contains(fmt.Sprint(checkSecret(path)), "chmod 600"), true)
}

func TestCertManagerFilesAreReadInAnyEncoding(t *testing.T) {
	public, private, err := ed25519.GenerateKey(nil)
	must(t, err)
	template := &x509.Certificate{}
	certificate, err := x509.CreateCertificate(rand.Reader, template, template, public, private)
	must(t, err)
	key, err := x509.MarshalPKCS8PrivateKey(private)
	must(t, err)
	saved := func(kind string, der []byte) string {
		return "\ufeff" + strings.ReplaceAll(string(pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: der})), "\n", "\r\n")
	}
	wide := func(order binary.ByteOrder, text string) []byte {
		content, err := binary.Append(nil, order, utf16.Encode([]rune(text)))
		must(t, err)
		return content
	}
	dir := t.TempDir()
	for name, content := range map[string][]byte{
		"ca.crt":  []byte(saved("CERTIFICATE", certificate)),
		"tls.crt": wide(binary.LittleEndian, saved("CERTIFICATE", certificate)),
		"tls.key": wide(binary.BigEndian, saved("PRIVATE KEY", key)),
	} {
		must(t, os.WriteFile(filepath.Join(dir, name), content, 0o600))
	}
	config, err := readCerts(dir, "")
	must(t, err)
	equal(t, len(config.Certificates), 1)
}

func TestEndpointsArePickedRoundRobinAndAvoidedAfterAFailure(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		e := newEndpoints([]string{"a:1", "b:2", "c:3"})
		equal(t, words(e.pick(nil), e.pick(nil), e.pick(nil), e.pick(nil)), "0 1 2 0")
		e.markFailed(1)
		equal(t, e.pick(nil) != 1, true)
		equal(t, e.pick(map[int]bool{0: true, 2: true}), 1)
		time.Sleep(avoidDuration)
		found := map[int]bool{e.pick(nil): true, e.pick(nil): true, e.pick(nil): true}
		equal(t, found[1], true)

		equal(t, words(e.pickSticky(nil), e.pickSticky(nil)), "0 0")
		e.markFailed(0)
		equal(t, e.pickSticky(nil), 1)
		e.markHealthy(0)
		equal(t, e.pickSticky(nil), 1)
	})
}

func TestInFlightWriteStaysInTheDeduplicationWindow(t *testing.T) {
	ids := &identity{}
	slow := ids.allocate()
	for range sequenceSpreadMax - 1 {
		name := ids.allocate()
		equal(t, name.Client, slow.Client)
		ids.finish(name)
	}
	fresh := ids.allocate()
	equal(t, fresh.Client != slow.Client && fresh.Sequence == 1, true)
	ids.finish(slow)
	ids.finish(fresh)
	for range 2 * sequenceSpreadMax {
		name := ids.allocate()
		equal(t, name.Client, fresh.Client)
		ids.finish(name)
	}
}

func TestRequestTimestampIsAtLeastTheHighestRevisionSeen(t *testing.T) {
	ids := &identity{}
	ahead := ids.allocate().FirstTried + 60_000_000
	ids.observe(ahead)
	ids.observe(5)
	equal(t, ids.allocate().FirstTried, ahead)
}

var (
	lost    = &failure{problem: "reset", isSent: true}
	notSent = &failure{problem: "refused"}
)

func rejection(reason string, effect Effect) *failure {
	return readFailure(reject(reason, effect), true)
}

// try starts an attempt and records the given failure.
func try(t *testing.T, r *retryState, failure *failure) (time.Duration, error) {
	t.Helper()
	_, _, err := r.begin()
	must(t, err)
	return r.failed(failure)
}

func newPut(t *testing.T, endpoints int) *retryState {
	t.Helper()
	shared := &sharedState{endpoints: newEndpoints(make([]string, endpoints))}
	r, err := newRetryState(shared, &pb.PutRequest{Key: []byte("k")}, time.Now().Add(5*time.Second), RequestID{})
	must(t, err)
	return r
}

func TestOnlyAFinalResultFromTheRangeResolvesAnUnknownEffect(t *testing.T) {
	for _, tc := range []struct {
		first  *failure
		reason string
		effect Effect
	}{
		{notSent, "VALUE_TOO_LONG", EffectNone},
		{lost, "VALUE_TOO_LONG", EffectUnknown},
		{lost, "COMPARE_FAILED", EffectNone},
	} {
		put := newPut(t, 1)
		_, err := try(t, put, tc.first)
		must(t, err)
		_, err = try(t, put, rejection(tc.reason, EffectNone))
		equal(t, words(failed(t, err).Reason, failed(t, err).Effect), words(tc.reason, tc.effect))
	}
}

func TestRequestIDChangesOnlyIfTheWriteWasNotApplied(t *testing.T) {
	below, put := rejection("BELOW_WINDOW", EffectUnknown), newPut(t, 1)
	for sequence := range idChangesMax {
		equal(t, put.requestID.Sequence, uint64(sequence+1))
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

func TestSuggestedRetryDelayIsCapped(t *testing.T) {
	for _, tc := range []struct {
		reason              string
		suggested, maxDelay time.Duration
	}{
		{"OVERLOADED", 700 * time.Millisecond, 700 * time.Millisecond},
		{"OVERLOADED", time.Minute, retryAfterMax},
		{"NO_LEADER", 700 * time.Millisecond, backoffMax},
	} {
		failure := rejection(tc.reason, EffectNone)
		failure.retryAfter = tc.suggested
		pause, err := try(t, newPut(t, 2), failure)
		must(t, err)
		equal(t, pause >= tc.maxDelay/2 && pause <= tc.maxDelay, true)
	}
}

func TestUnknownKeyspaceIsRetriedOnAnotherNode(t *testing.T) {
	put, unknown := newPut(t, 2), rejection("KEYSPACE_NOT_FOUND", EffectNone)
	pause, err := try(t, put, unknown)
	must(t, err)
	equal(t, pause, 0)
	_, err = try(t, put, unknown)
	equal(t, failed(t, err).Attempts, 2)
}

func TestTimeoutDoublesAfterOverload(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		put := newPut(t, 1)
		_, err := try(t, put, rejection("OVERLOADED", EffectNone))
		must(t, err)
		_, timeout, err := put.begin()
		must(t, err)
		equal(t, timeout, 2*time.Second)
	})
}

func TestTimeoutDoublesAndServerErrorsTakePriority(t *testing.T) {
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
		_, err = put.failed(rejection("NO_MAJORITY", EffectNone))
		must(t, err)
		_, err = try(t, put, lost)
		must(t, err)
		time.Sleep(4 * time.Second)
		_, _, err = put.begin()
		equal(t, words(failed(t, err).Reason, failed(t, err).Effect), "NO_MAJORITY unknown")
		equal(t, errors.Is(err, ErrClosed), false)
	})
}

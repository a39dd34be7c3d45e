package quorate

import (
	"context"
	"errors"
	"fmt"
	"syscall"
	"testing"
	"time"
)

func startWatch(t *testing.T, client *Client, prefix string, options ...Option) *Watch {
	t.Helper()
	watch, err := client.Watch(t.Context(), prefix, options...)
	must(t, err)
	t.Cleanup(watch.Close)
	return watch
}

func expectEvents(t *testing.T, watch *Watch, expected ...string) {
	t.Helper()
	for _, want := range expected {
		event, err := watch.Next(withTimeout(t, 10*time.Second))
		must(t, err)
		found := event.Key + "=" + string(event.Value)
		if event.Deleted {
			found = event.Key + " deleted"
		}
		if event.Previous != nil {
			found += " was " + string(event.Previous.Value)
		}
		equal(t, found, want)
	}
	_, err := watch.Next(withTimeout(t, 50*time.Millisecond))
	equal(t, errors.Is(err, context.DeadlineExceeded), true)
}

func TestWatchDeliversAllEventsAfterItStarts(t *testing.T) {
	client, ctx := connect(t), t.Context()
	watch := startWatch(t, client, "watch/", Previous())
	for _, pair := range []string{"watch/a=1", "watch/a=2", "elsewhere=3"} {
		_, err := client.Put(ctx, pair[:len(pair)-2], []byte(pair[len(pair)-1:]))
		must(t, err)
	}
	_, err := client.Delete(ctx, "watch/a")
	must(t, err)
	expectEvents(t, watch, "watch/a=1", "watch/a=2 was 1", "watch/a deleted was 2")
}

func TestWatchStartsFromARevisionOrFromSavedPositions(t *testing.T) {
	client, ctx := connect(t), t.Context()
	first, err := client.Put(ctx, "past", []byte("1"))
	must(t, err)
	_, err = client.Put(ctx, "past-too", []byte("2"))
	must(t, err)
	watch := startWatch(t, client, "past", From(first.Revision), OneKey())
	expectEvents(t, watch, "past=1")
	_, err = client.Put(ctx, "past", []byte("3"))
	must(t, err)
	expectEvents(t, startWatch(t, client, "past", After(watch.Positions()), OneKey()), "past=3")
}

func TestWatchEndsWhenItOrItsClientIsClosed(t *testing.T) {
	client := connect(t)
	watch := startWatch(t, client, "quiet/")
	time.AfterFunc(20*time.Millisecond, watch.Close)
	for range watch.Events() {
		t.Fatal("unexpected event")
	}
	watch = startWatch(t, client, "quiet/")
	time.AfterFunc(20*time.Millisecond, client.Close)
	_, err := watch.Next(t.Context())
	equal(t, errors.Is(err, ErrClosed), true)
	_, err = client.Get(t.Context(), "k")
	equal(t, errors.Is(err, ErrClosed), true)
}

func TestWatchReportsWhyItCannotStart(t *testing.T) {
	nowhere, err := connect(t).Keyspace("nowhere")
	must(t, err)
	_, err = nowhere.Watch(t.Context(), "k")
	equal(t, failed(t, err).Reason, "KEYSPACE_NOT_FOUND")
}

func TestRequestsAndWatchesSurviveNodeFailures(t *testing.T) {
	t.Parallel()
	if shared == nil {
		t.Skip(noProgram)
	}
	cluster, err := startCluster(shared.program, t.TempDir())
	must(t, err)
	defer cluster.stop()
	client, ctx := connectTo(t, Options{Endpoints: cluster.endpoints()}), t.Context()
	watch := startWatch(t, client, "n/")
	var expected []string
	for number := range 60 {
		if number == 20 {
			cluster.signal(t, 1, syscall.SIGKILL)
		}
		key, value := fmt.Sprintf("n/%d", number%7), fmt.Sprint(number)
		_, err := client.Put(ctx, key, []byte(value))
		must(t, err)
		expected = append(expected, key+"="+value)
	}
	expectEvents(t, watch, expected...)

	cluster.signal(t, 2, syscall.SIGKILL)
	got, err := client.Get(ctx, "n/0", Level("linearizable@200ms > stale"))
	must(t, err)
	equal(t, words(string(got.Value), got.Receipt.Level, got.Receipt.Rung), "56 stale 1")
	_, err = client.Put(ctx, "n/0", []byte("still here"), Level("eventual:one"))
	must(t, err)
	_, err = client.Put(withTimeout(t, 500*time.Millisecond), "n/0", []byte("in vain"))
	equal(t, failed(t, err).Retryable, true)
	equal(t, failed(t, err).Effect == EffectApplied, false)
}

func TestWatchFailsOverFromAFrozenNode(t *testing.T) {
	t.Parallel()
	connect(t)
	hung := shared.Nodes[2]
	client := connectTo(t, Options{Endpoints: []string{hung.Endpoint, shared.Nodes[0].Endpoint}})
	watch := startWatch(t, client, "hung")
	shared.signal(t, hung.ID, syscall.SIGSTOP)
	defer shared.signal(t, hung.ID, syscall.SIGCONT)
	_, err := client.Put(t.Context(), "hung", []byte("well"))
	must(t, err)
	expectEvents(t, watch, "hung=well")
	started := time.Now()
	startWatch(t, connectTo(t, Options{Endpoints: []string{hung.Endpoint, shared.Nodes[0].Endpoint}}), "hung")
	equal(t, time.Since(started) < 3*time.Second, true)
}

func TestSecureClusterRequiresCertificates(t *testing.T) {
	t.Parallel()
	if shared == nil {
		t.Skip(noProgram)
	}
	cluster, err := startCluster(shared.program, t.TempDir(), "--nodes", "1", "--secure")
	must(t, err)
	defer cluster.stop()
	client := connectTo(t, Options{Endpoints: cluster.endpoints(), CertsDir: cluster.CertsDir})
	_, err = client.Put(t.Context(), "k", []byte("v"))
	must(t, err)

	config, err := readCerts(cluster.CertsDir, "")
	must(t, err)
	config.Certificates = nil
	_, err = connectTo(t, Options{Endpoints: cluster.endpoints(), TLS: config}).Get(t.Context(), "k")
	equal(t, failed(t, err).Reason, "UNAUTHENTICATED")
	_, err = connectTo(t, Options{Endpoints: cluster.endpoints()}).Get(t.Context(), "k")
	equal(t, words(failed(t, err).Code, failed(t, err).Attempts), "PermissionDenied 1")
	equal(t, err.Error(), "this port speaks TLS: connect with https://, or --certs-dir DIR")
}

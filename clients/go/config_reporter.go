package quorate

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"sync"
	"time"
)

const (
	reportTTL      = 10 * time.Second
	detailCharsMax = 200
	// The last report of an instance that stops during a rollout lasts this long, so that a new driver sees it.
	stoppedTTL = time.Minute

	detailRejected      = "the program rejected the values"
	detailAwaitsRestore = "waiting for a restore or a new version"
)

// configReporter stores an instance's version and health under a lease. It is safe for concurrent use.
type configReporter struct {
	changed wakeup
	layers  layerFields

	mu       sync.Mutex
	progress *configProgress
	// The causes of bad health, and the one that is reported. Empty means none.
	rejection, failure, detail string
}

// setProgress records the version that was read, and why the program does not run it, if so.
func (r *configReporter) setProgress(progress *configProgress, rejection string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.progress == nil || r.progress.Rollout != progress.Rollout {
		r.detail = ""
	}
	r.progress, r.rejection = progress, rejection
	r.update()
}

func (r *configReporter) setFailure(detail string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.failure = fmt.Sprintf("%.*s", detailCharsMax, detail)
	r.update()
}

func (r *configReporter) update() {
	// A failure lasts for the whole rollout, so that the cluster cannot miss it.
	if r.detail == "" || r.progress == nil || r.progress.Rollout == 0 {
		r.detail = firstNonEmpty(r.failure, r.rejection)
	}
	r.changed.set()
}

// report returns the report to store, or nil before a version was read. A stopped instance has one only during a
// rollout, which would otherwise assume a crash.
func (r *configReporter) report(isStopped bool) []byte {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.progress == nil || isStopped && !r.progress.isRollingOut {
		return nil
	}
	report, _ := json.Marshal(struct { // Cannot fail for these types.
		configProgress
		layerFields
		Healthy bool   `json:"healthy"`
		Detail  string `json:"detail"`
		Stopped bool   `json:"stopped"`
	}{*r.progress, r.layers, r.detail == "", r.detail, isStopped})
	return report
}

// run keeps the report in key current until ctx is done, and then removes it.
func (r *configReporter) run(ctx context.Context, client *Client, key string) {
	var lease *Lease
	var stored []byte
	for ctx.Err() == nil {
		if lease != nil && lease.Err() != nil {
			lease.cancel()
			lease, stored = nil, nil
		}
		report := r.report(false)
		if bytes.Equal(report, stored) {
			r.changed.wait(ctx, transientRetryDelay)
			continue
		}
		var err error
		if lease == nil {
			lease, err = client.Lease(ctx, reportTTL)
		}
		if err == nil {
			// A canceled write could overwrite the last report.
			_, err = client.Put(context.WithoutCancel(ctx), key, report, WithLease(lease), linearizable)
		}
		if stored = report; err != nil {
			stored = nil
			wait(ctx, backgroundRetryDelay(err))
		}
	}
	if lease != nil {
		if report := r.report(true); report != nil {
			// If this fails, the rollout is rolled back.
			_, _ = client.Put(context.WithoutCancel(ctx), key, report, TTL(stoppedTTL), linearizable)
		}
		lease.abandon(ctx)
	}
}

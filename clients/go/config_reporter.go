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
)

// configReporter stores an instance's version and health under a lease. It is safe for concurrent use.
type configReporter struct {
	changed wakeup

	mu       sync.Mutex
	progress *configProgress
	// The causes of bad health, and the one that is reported. Empty means none.
	rejection, failure, detail string
}

func (r *configReporter) setProgress(progress *configProgress, isRejected bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.progress == nil || r.progress.Rollout != progress.Rollout {
		r.detail = ""
	}
	r.progress, r.rejection = progress, ""
	if isRejected {
		r.rejection = "the program rejected the values"
	}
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

// report returns the report to store, or nil before a version was read.
func (r *configReporter) report() []byte {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.progress == nil {
		return nil
	}
	report, _ := json.Marshal(struct { // Cannot fail for these types.
		configProgress
		Healthy bool   `json:"healthy"`
		Detail  string `json:"detail"`
	}{*r.progress, r.detail == "", r.detail})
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
		report := r.report()
		if bytes.Equal(report, stored) {
			r.changed.wait(ctx, transientRetryDelay)
			continue
		}
		var err error
		if lease == nil {
			lease, err = client.Lease(ctx, reportTTL)
		}
		if err == nil {
			_, err = client.Put(ctx, key, report, WithLease(lease), linearizable)
		}
		if stored = report; err != nil {
			stored = nil
			wait(ctx, backgroundRetryDelay(err))
		}
	}
	if lease != nil {
		lease.abandon(ctx)
	}
}

package quorate

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"iter"
	"log/slog"
	"maps"
	"os"
	"runtime"
	"slices"
	"sync"
	"time"
)

const (
	// The interval between reads while no watch reports a change.
	configRefreshInterval = 4 * time.Second
	// The delay between an event and the next read, so that one read covers a burst of changes.
	configDebounceDelay = 50 * time.Millisecond
	cacheMaxAgeDefault  = 24 * time.Hour
	// The interval at which the warning about an unchanged problem is repeated.
	configWarningInterval = time.Minute
)

// ConfigValues is one immutable version of a configuration. Names are relative to the prefix, such as "db/host".
type ConfigValues struct{ values map[string]string }

// Get returns a value, or "" if it is missing.
func (v *ConfigValues) Get(name string) string { return v.values[name] }

// Lookup returns a value and whether it exists.
func (v *ConfigValues) Lookup(name string) (string, bool) {
	value, exists := v.values[name]
	return value, exists
}

// All iterates over the names and values, ordered by name.
func (v *ConfigValues) All() iter.Seq2[string, string] {
	return func(yield func(string, string) bool) {
		for _, name := range slices.Sorted(maps.Keys(v.values)) {
			if !yield(name, v.values[name]) {
				return
			}
		}
	}
}

// Format implements fmt.Formatter. It omits the values, which may be secrets.
func (v ConfigValues) Format(out fmt.State, _ rune) {
	fmt.Fprintf(out, "ConfigValues(%d names)", len(v.values))
}

// ConfigOptions configures Client.LiveConfig.
type ConfigOptions struct {
	// OnChange, if set, is called with the first version before LiveConfig returns, and then with each new one, never
	// concurrently. If it returns an error, the previous values stay, the instance is unhealthy, and the call is retried
	// within 4 s. It must not call Close.
	OnChange func(*ConfigValues) error
	// Layers are sub-prefixes to merge, such as "base" and "env/prod". Each name takes its value from the last layer
	// that has it.
	Layers []string
	// CacheDir is the directory of the last-known-good copy, which is used at startup if the cluster has no values that
	// work. Defaults to QUORATE_CACHE, then to no copy. The copy holds secrets in plaintext.
	CacheDir string
	// CacheMaxAge is the maximum age of a usable copy. Defaults to 24 h.
	CacheMaxAge time.Duration
	// Logger receives warnings, such as that the values are no longer up to date. Defaults to slog.Default().
	Logger *slog.Logger
}

// ConfigStatus describes how current a live configuration is.
type ConfigStatus struct {
	// Instance is the name of this instance in `quorate config status`.
	Instance string
	// Cached reports that the values are from the last-known-good copy, and the cluster has not confirmed them yet.
	Cached bool
	// ReadAt is when the values were last known to match the cluster.
	ReadAt time.Time
	// Err is why the last refresh failed to read, deliver or save the values, or nil.
	Err error
}

// LiveConfig is a configuration that is kept current in the background. It keeps its values while the cluster is
// unavailable or awaits a restore. It is safe for concurrent use.
type LiveConfig struct {
	reader   *configReader
	reporter *configReporter
	layers   *configLayers
	cache    *configCopy // Nil without a cache directory.
	onChange func(*ConfigValues) error
	// False until a delivery succeeds. A failed one may have changed the program's state in part.
	isDelivered bool
	cancel      context.CancelFunc
	tasks       sync.WaitGroup
	withdrawn   chan struct{} // Closed once the last report has been sent.
	logger      *slog.Logger
	// The kind of problem that was last logged, and when.
	warned   string
	warnedAt time.Time

	mu     sync.Mutex
	values *ConfigValues
	status ConfigStatus
}

// LiveConfig reads the configuration under prefix, at most 64 MiB, and keeps it current until Close. The process
// reports its version and health, and takes part in staged rollouts. The context applies only to the first read.
//
// It fails if there are no values to start with, or with the error of the first OnChange. Without a copy, it waits
// for a pending restore until the context is done.
func (c *Client) LiveConfig(ctx context.Context, prefix string, options ConfigOptions) (*LiveConfig, error) {
	if options.CacheMaxAge < 0 {
		return nil, invalid("cache_max_age", "%v; allowed: more than 0", options.CacheMaxAge)
	}
	c = c.withoutSession()
	reader, err := newConfigReader(c, prefix)
	if err != nil {
		return nil, err
	}
	layers := &configLayers{names: slices.Clone(options.Layers)}
	reporter := &configReporter{changed: newWakeup(), layers: layers.reportFields()}
	l := &LiveConfig{reader: reader, reporter: reporter, layers: layers, onChange: options.OnChange}
	l.status.Instance = reader.instance
	l.logger = cmp.Or(options.Logger, slog.Default()).With("prefix", reader.prefix)
	if dir := firstNonEmpty(options.CacheDir, os.Getenv("QUORATE_CACHE")); dir != "" {
		l.cache = newConfigCopy(dir, cmp.Or(options.CacheMaxAge, cacheMaxAgeDefault), c, reader.prefix)
	}
	if err := l.open(ctx); err != nil {
		return nil, err
	}
	if len(l.values.values) == 0 {
		l.logger.Warn("the configuration prefix is empty; check the prefix, the keyspace and the endpoints")
	}
	ctx, l.cancel = context.WithCancel(c.link.lifetime)
	changed := newWakeup()
	l.tasks.Go(func() { c.notifyChanges(ctx, changed, reader.prefix, PerRange()) })
	l.tasks.Go(func() { c.notifyChanges(ctx, changed, reader.rolloutKey(), OneKey()) })
	l.withdrawn = make(chan struct{})
	c.link.configs.Store(l, nil)
	l.tasks.Go(func() {
		l.reporter.run(ctx, c, reader.dir+"instance/"+reader.instance)
		c.link.configs.Delete(l)
		close(l.withdrawn)
	})
	l.tasks.Go(func() { l.follow(ctx, changed) })
	return l, nil
}

// Values returns the latest version that the program accepted. Keep it in a variable to read related names.
func (l *LiveConfig) Values() *ConfigValues {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.values
}

// Status reports how current the values are.
func (l *LiveConfig) Status() ConfigStatus {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.status
}

// ReportFailure reports that the current values do not work, which rolls back a rollout that delivered them. It lasts
// until ReportHealthy or the next version. The first 200 characters of detail are stored and displayed, so it must not
// contain secrets.
func (l *LiveConfig) ReportFailure(detail string) {
	l.reporter.setFailure(firstNonEmpty(detail, "the program reported a failure"))
}

// ReportHealthy withdraws ReportFailure. A rollout that has reached this instance still fails.
func (l *LiveConfig) ReportHealthy() { l.reporter.setFailure("") }

// Close stops following the prefix, and removes the instance's report. The values remain readable.
//
// Call it, or close the client, before the process exits: a rollout takes an instance that disappears for a crash.
func (l *LiveConfig) Close() {
	l.withdraw()
	l.tasks.Wait()
}

// withdraw is Close without waiting for OnChange.
func (l *LiveConfig) withdraw() {
	if isPanicking() {
		l.ReportFailure("the program panicked")
	}
	l.cancel()
	<-l.withdrawn
}

// isPanicking reports whether a panic is running the deferred calls. Unlike recover, it does not stop the panic.
func isPanicking() bool {
	callers := make([]uintptr, 64)
	frames := runtime.CallersFrames(callers[:runtime.Callers(0, callers)])
	for {
		frame, hasMore := frames.Next()
		if isPanic := frame.Function == "runtime.gopanic"; isPanic || !hasMore {
			return isPanic
		}
	}
}

// Format implements fmt.Formatter. It omits the values, which may be secrets.
func (l *LiveConfig) Format(out fmt.State, _ rune) {
	fmt.Fprintf(out, "LiveConfig(%q)", l.reader.prefix)
}

// open delivers the first version, from the cluster or else from the copy.
func (l *LiveConfig) open(ctx context.Context) error {
	if l.cache == nil {
		_, err := l.firstRefresh(ctx, false)
		return err
	}
	saved, problem := l.cache.load()
	l.reader.applied = saved
	isRejected, err := l.firstRefresh(ctx, problem == nil)
	savedValues, _ := l.layers.merge(saved.values)
	appliedValues, _ := l.layers.merge(l.reader.applied.values)
	switch {
	case problem != nil && isRetryable(err):
		return fmt.Errorf("%w; no usable last-known-good copy: %w", err, problem)
	case err == nil, problem != nil, errors.Is(err, context.Canceled), errors.Is(err, ErrClosed),
		hasReason(err, "PERMISSION_DENIED"), hasReason(err, "FIELD_INVALID"),
		isRejected && (len(savedValues) == 0 || maps.Equal(savedValues, appliedValues)):
		return err
	}
	if err := l.deliver(saved); err != nil {
		return err
	}
	l.status.Cached = true
	l.recordOutdated(isRejected, err)
	return nil
}

// firstRefresh waits, unless there is a copy, while a restore is in progress or other instances wait for one.
func (l *LiveConfig) firstRefresh(ctx context.Context, hasCopy bool) (isRejected bool, err error) {
	for isWaiting := false; ; isWaiting = true {
		isRejected, err = l.refresh(ctx)
		var failure *Error
		if hasCopy || isRejected || ctx.Err() != nil || !errors.As(err, &failure) || !failure.Retryable ||
			!isWaiting && failure != errRestorePending && failure.Metadata["restoring"] == "" {
			return isRejected, err
		}
		l.warn("restore", errRestorePending.Message)
		wait(ctx, transientRetryDelay)
	}
}

func (l *LiveConfig) follow(ctx context.Context, changed wakeup) {
	for ctx.Err() == nil {
		changed.wait(ctx, configRefreshInterval)
		wait(ctx, configDebounceDelay)
		if isRejected, err := l.refresh(ctx); err != nil && ctx.Err() == nil {
			l.recordOutdated(isRejected, err)
		}
	}
}

// refresh reads, delivers, reports and saves a version. isRejected means that the error is from OnChange.
func (l *LiveConfig) refresh(ctx context.Context) (isRejected bool, err error) {
	version, err := l.reader.read(ctx)
	if err == errReplaced {
		l.reporter.setProgress(&configProgress{}, detailAwaitsRestore)
	}
	if err != nil {
		return false, err
	}
	rejection := ""
	if err = l.deliver(version); err != nil {
		rejection = detailRejected
	}
	if version.progress != nil {
		l.reporter.setProgress(version.progress, rejection)
	}
	if err != nil {
		return true, err
	}
	if l.cache != nil && !version.isStaged() {
		err = l.cache.save(version)
	}
	if l.setError(err); err != nil {
		l.warn("save", err.Error())
	} else {
		l.warned = ""
	}
	return false, nil
}

func (l *LiveConfig) recordOutdated(isRejected bool, err error) {
	l.setError(err)
	kind, cause := "refused", err.Error()
	switch {
	case isRejected:
		// The error of OnChange may quote a secret.
		kind, cause = "rejected", detailRejected
	case err == errReplaced:
		kind = "replaced"
	case isRetryable(err):
		kind = "unavailable"
	}
	l.warn(kind, "the configuration is no longer up to date; keeping the last values that worked: "+cause)
}

func (l *LiveConfig) warn(kind, warning string) {
	if kind != l.warned || time.Since(l.warnedAt) >= configWarningInterval {
		l.warned, l.warnedAt = kind, time.Now()
		l.logger.Warn(warning)
	}
}

func (l *LiveConfig) deliver(version configVersion) error {
	merged, empty := l.layers.merge(version.values)
	for _, layer := range l.layers.newlyEmpty(empty) {
		l.logger.Warn("a configuration layer has no keys; check its name", "layer", layer)
	}
	values := l.Values()
	if !l.isDelivered || !maps.Equal(merged, values.values) {
		l.isDelivered, values = false, &ConfigValues{merged}
		l.ReportHealthy()
		if l.onChange != nil {
			if err := l.onChange(values); err != nil {
				return err
			}
		}
		l.isDelivered = true
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.values, l.status.ReadAt, l.status.Cached = values, version.readAt, false
	return nil
}

func (l *LiveConfig) setError(err error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.status.Err = err
}

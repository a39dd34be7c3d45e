package quorate

import (
	"cmp"
	"context"
	"fmt"
	"iter"
	"maps"
	"os"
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
	// CacheDir is the directory of the last-known-good copy, which is used if the cluster is unavailable at startup.
	// Defaults to QUORATE_CACHE, then to no copy. The copy holds secrets in plaintext.
	CacheDir string
	// CacheMaxAge is the maximum age of a usable copy. Defaults to 24 h.
	CacheMaxAge time.Duration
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
// unavailable. It is safe for concurrent use.
type LiveConfig struct {
	reader   *configReader
	reporter *configReporter
	cache    *configCopy // Nil without a cache directory.
	onChange func(*ConfigValues) error
	// False until a delivery succeeds. A failed one may have changed the program's state in part.
	isDelivered bool
	cancel      context.CancelFunc
	tasks       sync.WaitGroup

	mu     sync.Mutex
	values *ConfigValues
	status ConfigStatus
}

// LiveConfig reads the configuration under prefix, at most 64 MiB, and keeps it current until Close. The process
// reports its version and health, and takes part in staged rollouts. The context applies only to the first read.
//
// It fails if there are no values to start with, or with the error of the first OnChange.
func (c *Client) LiveConfig(ctx context.Context, prefix string, options ConfigOptions) (*LiveConfig, error) {
	if options.CacheMaxAge < 0 {
		return nil, invalid("cache_max_age", "%v; allowed: more than 0", options.CacheMaxAge)
	}
	c = c.withoutSession()
	reader, err := newConfigReader(c, prefix)
	if err != nil {
		return nil, err
	}
	l := &LiveConfig{reader: reader, reporter: &configReporter{changed: newWakeup()}, onChange: options.OnChange}
	l.status.Instance = reader.instance
	if dir := firstNonEmpty(options.CacheDir, os.Getenv("QUORATE_CACHE")); dir != "" {
		l.cache = newConfigCopy(dir, cmp.Or(options.CacheMaxAge, cacheMaxAgeDefault), c, reader.prefix)
	}
	if err := l.open(ctx); err != nil {
		return nil, err
	}
	ctx, l.cancel = context.WithCancel(c.link.lifetime)
	changed := newWakeup()
	l.tasks.Go(func() { c.notifyChanges(ctx, changed, reader.prefix, PerRange()) })
	l.tasks.Go(func() { c.notifyChanges(ctx, changed, reader.rolloutKey(), OneKey()) })
	l.tasks.Go(func() { l.reporter.run(ctx, c, reader.dir+"instance/"+reader.instance) })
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
func (l *LiveConfig) Close() {
	l.cancel()
	l.tasks.Wait()
}

// Format implements fmt.Formatter. It omits the values, which may be secrets.
func (l *LiveConfig) Format(out fmt.State, _ rune) {
	fmt.Fprintf(out, "LiveConfig(%q)", l.reader.prefix)
}

// open delivers the first version, from the cluster or else from the copy.
func (l *LiveConfig) open(ctx context.Context) error {
	version, err := l.reader.read(ctx)
	if err == nil {
		return l.accept(version)
	}
	if l.cache == nil || !isRetryable(err) {
		return err
	}
	version, problem := l.cache.load()
	if problem != nil {
		return fmt.Errorf("%w; no usable last-known-good copy: %w", err, problem)
	}
	problem = l.deliver(version)
	l.status.Cached, l.status.Err = true, err
	return problem
}

func (l *LiveConfig) follow(ctx context.Context, changed wakeup) {
	for {
		changed.wait(ctx, configRefreshInterval)
		wait(ctx, configDebounceDelay)
		version, err := l.reader.read(ctx)
		if ctx.Err() != nil {
			return
		}
		if err == nil {
			err = l.accept(version)
		}
		if err != nil {
			l.setError(err)
		}
	}
}

// accept delivers, reports and saves a version from the cluster. It returns the error of OnChange.
func (l *LiveConfig) accept(version configVersion) error {
	err := l.deliver(version)
	if version.progress != nil {
		l.reporter.setProgress(version.progress, err != nil)
	}
	if err != nil {
		return err
	}
	if l.cache != nil && !version.isStaged() {
		err = l.cache.save(version)
	}
	l.setError(err)
	return nil
}

func (l *LiveConfig) deliver(version configVersion) error {
	values := l.Values()
	if !l.isDelivered || !maps.Equal(version.values, values.values) {
		l.isDelivered, values = false, &ConfigValues{version.values}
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

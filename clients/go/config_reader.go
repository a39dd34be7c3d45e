package quorate

import (
	"context"
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"os"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"
)

const (
	reservedPrefix = ".quorate/"
	configBytesMax = 64 << 20
	hostCharsMax   = 91
)

var unsafeInName = regexp.MustCompile(`[^A-Za-z0-9._-]`)

// configVersion is the result of one read of a configuration.
type configVersion struct {
	values map[string]string
	readAt time.Time
	// Nil if the values are from the copy, or the user may not read the metadata.
	progress *configProgress
}

// configProgress identifies a version in an instance's report.
type configProgress struct {
	Step uint64 `json:"step"`
	// Rollout is the rollout that has selected the instance, or 0.
	Rollout uint64 `json:"rollout"`
	Round   uint64 `json:"round"`
}

func (v configVersion) isStaged() bool { return v.progress != nil && v.progress.Rollout != 0 }

// configReader reads the version that one instance should run (docs/internals/config-protocol.md).
type configReader struct {
	client                *Client
	prefix, dir, instance string
	deniedUntil           time.Time
}

func newConfigReader(client *Client, prefix string) (*configReader, error) {
	if strings.HasPrefix(prefix, "/") || strings.HasPrefix(prefix+"/", reservedPrefix) {
		return nil, invalid("prefix", "must not start with `/` or `%s`", reservedPrefix)
	}
	prefix = strings.TrimRight(prefix, "/")
	escaped := unsafeInName.ReplaceAllStringFunc(prefix, func(character string) (code string) {
		for _, part := range []byte(character) {
			code += fmt.Sprintf("%%%02X", part)
		}
		return code
	})
	if prefix != "" {
		prefix += "/"
	}
	host, _ := os.Hostname() // The name is unique without it.
	return &configReader{
		client: client, prefix: prefix, dir: reservedPrefix + "config/prefix/" + firstNonEmpty(escaped, "%") + "/",
		instance: fmt.Sprintf("%.*s-%08x", hostCharsMax, unsafeInName.ReplaceAllString(host, "-"), rand.Uint32()),
	}, nil
}

func (r *configReader) rolloutKey() string { return r.dir + "rollout" }

func (r *configReader) read(ctx context.Context) (configVersion, error) {
	for {
		version := configVersion{readAt: time.Now()}
		progress, revision, err := r.readProgress(ctx)
		if hasReason(err, "PERMISSION_DENIED") {
			r.deniedUntil = time.Now().Add(permanentRetryDelay)
		} else if err != nil {
			return version, err
		}
		version.progress = progress
		if version.values, err = r.scan(ctx, r.prefix); err != nil || !version.isStaged() {
			return version, err
		}
		staged, err := r.scan(ctx, fmt.Sprintf("%sstaged/%d/", r.dir, progress.Rollout))
		if err != nil {
			return version, err
		}
		for key, value := range staged {
			switch action, name, _ := strings.Cut(key, "/"); action {
			case "put":
				version.values[name] = value
			case "delete":
				delete(version.values, name)
			}
		}
		// The staged keys of a rollout that has ended meanwhile may be incomplete.
		if got, err := r.client.Get(ctx, r.rolloutKey(), linearizable); err != nil || got.Revision == revision {
			return version, err
		}
	}
}

// readProgress also returns the revision of the rollout's record. Records that cannot be parsed count as absent, so that
// they do not block the committed values.
func (r *configReader) readProgress(ctx context.Context) (*configProgress, uint64, error) {
	if time.Now().Before(r.deniedUntil) {
		return nil, 0, nil
	}
	rollout, err := r.client.Get(ctx, r.rolloutKey(), linearizable)
	if err != nil {
		return nil, 0, err
	}
	head, err := r.client.Get(ctx, r.dir+"head", linearizable)
	if err != nil {
		return nil, 0, err
	}
	progress := &configProgress{}
	progress.Step, _ = strconv.ParseUint(string(head.Value), 10, 64)
	var record struct {
		ID, Round uint64
		Selected  []string
	}
	if json.Unmarshal(rollout.Value, &record) == nil {
		progress.Round = record.Round
		if slices.Contains(record.Selected, r.instance) {
			progress.Rollout = record.ID
		}
	}
	return progress, rollout.Revision, nil
}

func (r *configReader) scan(ctx context.Context, prefix string) (map[string]string, error) {
	values, size := map[string]string{}, 0
	for entry, err := range r.client.Scan(ctx, prefix, linearizable) {
		if err != nil {
			return nil, err
		}
		if entry.Key == prefix || prefix == "" && strings.HasPrefix(entry.Key, reservedPrefix) {
			continue
		}
		if size += len(entry.Key) + len(entry.Value); size > configBytesMax {
			return nil, invalid("prefix", "holds more than %d bytes; use a longer prefix", configBytesMax)
		}
		values[entry.Key[len(prefix):]] = string(entry.Value)
	}
	return values, nil
}

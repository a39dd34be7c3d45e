package quorate

import (
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"math/rand/v2"
	"os"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	pb "quorate/internal/proto"
)

const (
	reservedPrefix = ".quorate/"
	configBytesMax = 64 << 20
	hostCharsMax   = 91
)

var unsafeInName = regexp.MustCompile(`[^A-Za-z0-9._-]`)

var errReplaced = &Error{
	Effect: EffectNone, Retryable: true,
	Message: "the cluster or keyspace was replaced, and lacks this configuration; " +
		"run `quorate backup restore`, or `quorate config apply` without stages",
}

var errRestorePending = &Error{
	Effect: EffectNone, Retryable: true,
	Message: "the prefix is empty until its keyspace is restored; waiting for that, or for a new version",
}

// configVersion is the result of one read of a configuration.
type configVersion struct {
	values map[string]string
	readAt time.Time
	// Identifies the keyspace; 0 if it is unknown.
	incarnation uint64
	// Nil if the values are from the copy, or the user may not read the metadata.
	progress *configProgress
}

// configProgress identifies a version in an instance's report.
type configProgress struct {
	Step uint64 `json:"step"`
	// Rollout is the rollout that has selected the instance, or 0.
	Rollout uint64 `json:"rollout"`
	Round   uint64 `json:"round"`
	// Whether a rollout is running, with or without this instance.
	isRollingOut bool
}

func (v configVersion) isStaged() bool { return v.progress != nil && v.progress.Rollout != 0 }

// configReader reads the version that one instance should run (docs/internals/config-protocol.md).
type configReader struct {
	client                *Client
	prefix, dir, instance string
	deniedUntil           time.Time
	// The applied values that were last read, from the cluster or from the copy.
	applied configVersion
}

func newConfigReader(client *Client, prefix string) (*configReader, error) {
	if strings.HasPrefix(prefix, "/") || strings.HasPrefix(prefix+"/", reservedPrefix) {
		return nil, invalid("prefix", "must not start with `/` or `%s`", reservedPrefix)
	}
	prefix = strings.TrimRight(prefix, "/")
	if prefix != "" {
		prefix += "/"
	}
	host, _ := os.Hostname() // The name is unique without it.
	return &configReader{
		client: client, prefix: prefix, dir: metadataDir(prefix),
		instance: fmt.Sprintf("%.*s-%08x", hostCharsMax, unsafeInName.ReplaceAllString(host, "-"), rand.Uint32()),
	}, nil
}

func metadataDir(prefix string) string {
	escaped := unsafeInName.ReplaceAllStringFunc(strings.TrimSuffix(prefix, "/"), func(character string) (code string) {
		for _, part := range []byte(character) {
			code += fmt.Sprintf("%%%02X", part)
		}
		return code
	})
	return reservedPrefix + "config/prefix/" + firstNonEmpty(escaped, "%") + "/"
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
		values, page, err := r.scan(ctx, r.prefix)
		if err == nil {
			err = r.checkComplete(ctx, values, page)
		}
		if err != nil {
			return version, err
		}
		version.values, version.incarnation = values, page.KeyspaceIncarnation
		if r.applied = version; !version.isStaged() {
			return version, nil
		}
		version.values = maps.Clone(values)
		staged, _, err := r.scan(ctx, fmt.Sprintf("%sstaged/%d/", r.dir, progress.Rollout))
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
		State     string
	}
	if json.Unmarshal(rollout.Value, &record) == nil {
		progress.Round = record.Round
		progress.isRollingOut = slices.Contains([]string{"checking", "updating", "baking"}, record.State)
		if slices.Contains(record.Selected, r.instance) {
			progress.Rollout = record.ID
		}
	}
	return progress, rollout.Revision, nil
}

// checkComplete returns errReplaced if another keyspace lacks a known name, and neither a restore nor a step explains
// that.
func (r *configReader) checkComplete(ctx context.Context, values map[string]string, page *pb.ScanResponse) error {
	known := r.applied
	switch {
	case len(values) == 0 && known.readAt.IsZero():
		return r.checkNoRestoreAwaited(ctx, page)
	case page.KeyspaceIncarnation == known.incarnation || len(known.values) == 0:
		return nil
	case len(values) == 0:
		return errReplaced
	case known.incarnation == 0 || page.IsRestored:
		return nil
	}
	hasStep := map[string]bool{}
	for name := range known.values {
		_, isExplained := values[name]
		for bundle := r.prefix + name; !isExplained; isExplained = hasStep[bundle] {
			if bundle == "" {
				return errReplaced
			}
			bundle = bundle[:strings.LastIndex(bundle[:len(bundle)-1], "/")+1]
			if _, isKnown := hasStep[bundle]; !isKnown {
				head, err := r.client.Get(ctx, metadataDir(bundle)+"head", linearizable)
				if err != nil && !hasReason(err, "PERMISSION_DENIED") {
					return err
				}
				hasStep[bundle] = err == nil && head.Revision != 0 && head.Revision <= page.AtRevision
			}
		}
	}
	return nil
}

// checkNoRestoreAwaited returns errRestorePending if another instance has kept its values from a lost keyspace, or a
// restore followed the empty scan.
func (r *configReader) checkNoRestoreAwaited(ctx context.Context, empty *pb.ScanResponse) error {
	reports, page, err := r.scan(ctx, r.dir+"instance/")
	if hasReason(err, "PERMISSION_DENIED") {
		return nil
	} else if err != nil {
		return err
	}
	isWaiting := func(report string) bool { return strings.Contains(report, detailAwaitsRestore) }
	if slices.ContainsFunc(slices.Collect(maps.Values(reports)), isWaiting) || page.IsRestored && !empty.IsRestored {
		return errRestorePending
	}
	return nil
}

// scan returns the values and the last page.
func (r *configReader) scan(ctx context.Context, prefix string) (map[string]string, *pb.ScanResponse, error) {
	values, size, pageToken := map[string]string{}, 0, []byte(nil)
	for {
		request := &pb.ScanRequest{
			Keyspace: r.client.keyspace, Prefix: []byte(prefix), PageToken: pageToken,
			Consistency: &pb.Consistency{Rungs: []*pb.Rung{{Level: pb.Level_LEVEL_LINEARIZABLE}}},
		}
		page, err := run(ctx, r.client, request, RequestID{}, services.Scan)
		if err != nil {
			return nil, nil, err
		}
		for _, entry := range page.Entries {
			if key := string(entry.Key); key != prefix && (prefix != "" || !strings.HasPrefix(key, reservedPrefix)) {
				size += len(key) + len(entry.Value)
				values[key[len(prefix):]] = string(entry.Value)
			}
		}
		if size > configBytesMax {
			return nil, nil, invalid("prefix", "holds more than %d bytes; use a longer prefix", configBytesMax)
		}
		if pageToken = page.NextPageToken; len(pageToken) == 0 {
			return values, page, nil
		}
	}
}

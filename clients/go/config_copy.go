package quorate

import (
	"bytes"
	"crypto/sha256"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"

	pb "quorate/internal/proto"
)

const (
	copyBytesMax = 4 * configBytesMax
	// An unchanged copy is rewritten at least this often, to record that it is still current.
	copyRewriteInterval = time.Minute
)

// configCopy is the last-known-good copy for one set of endpoints, keyspace and prefix.
//
// The file holds a SHA-256 checksum of its identity and body, and then the body: a ScanResponse whose AtRevision is the
// time when the values last matched the cluster, in microseconds since the Unix epoch.
type configCopy struct {
	name, path string
	maxAge     time.Duration
	saved      configVersion
}

func newConfigCopy(dir string, maxAge time.Duration, client *Client, prefix string) *configCopy {
	endpoints := slices.Sorted(slices.Values(client.link.shared.endpoints.addresses))
	identity := strings.Join(endpoints, ",") + "\n" + client.keyspace + "\n" + prefix
	name := fmt.Sprintf("%x", sha256.Sum256([]byte(identity)))
	return &configCopy{name: name, path: filepath.Join(dir, name+".config"), maxAge: maxAge}
}

// load also returns the content of a copy that is too old, along with the error.
func (c *configCopy) load() (configVersion, error) {
	version := configVersion{values: map[string]string{}}
	content, err := readLimited(c.path, copyBytesMax)
	if err != nil {
		return version, err
	}
	body, wire := content[min(len(content), sha256.Size):], &pb.ScanResponse{}
	if !bytes.HasPrefix(content, c.checksum(body)) || proto.Unmarshal(body, wire) != nil {
		return version, fmt.Errorf("%s is corrupt", c.path)
	}
	version.readAt = time.UnixMicro(int64(wire.AtRevision))
	version.incarnation = wire.KeyspaceIncarnation
	for _, entry := range wire.Entries {
		version.values[string(entry.Key)] = string(entry.Value)
	}
	if age := time.Since(version.readAt); age < 0 || age > c.maxAge {
		return version, fmt.Errorf("%s is too old, or dated in the future", c.path)
	}
	return version, nil
}

func (c *configCopy) save(version configVersion) error {
	isRecent := version.readAt.Sub(c.saved.readAt) < min(copyRewriteInterval, c.maxAge/4)
	if isRecent && version.incarnation == c.saved.incarnation && maps.Equal(version.values, c.saved.values) {
		return nil
	}
	wire := &pb.ScanResponse{AtRevision: uint64(version.readAt.UnixMicro()), KeyspaceIncarnation: version.incarnation}
	for name, value := range version.values {
		wire.Entries = append(wire.Entries, &pb.KeyValue{Key: []byte(name), Value: []byte(value)})
	}
	body, err := proto.Marshal(wire)
	if err == nil {
		err = replaceFile(c.path, append(c.checksum(body), body...))
	}
	if err != nil {
		return fmt.Errorf("failed to save the last-known-good copy: %w", err)
	}
	c.saved = version
	return nil
}

func (c *configCopy) checksum(body []byte) []byte {
	sum := sha256.Sum256(append([]byte(c.name), body...))
	return sum[:]
}

// replaceFile replaces a file atomically. Only its owner can read it.
func replaceFile(path string, content []byte) error {
	if err := os.MkdirAll(filepath.Dir(path), 0o700); err != nil {
		return err
	}
	file, err := os.CreateTemp(filepath.Dir(path), "*.tmp")
	if err != nil {
		return err
	}
	defer os.Remove(file.Name())
	_, err = file.Write(content)
	if err := errors.Join(err, file.Sync(), file.Close()); err != nil {
		return err
	}
	return os.Rename(file.Name(), path)
}

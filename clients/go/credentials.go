package quorate

import (
	"context"
	"crypto/tls"
	"net"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc/credentials"
)

const (
	rereadInterval = time.Second
	// Enough for a JWT of 8 KiB in UTF-16.
	tokenFileBytesMax = 17 << 10
)

var tokenPattern = regexp.MustCompile(`^[!-~]*$`)

// reloaded is a value from files that can be rotated. It stays the same while they are invalid, as during their
// replacement. It is safe for concurrent use.
type reloaded[T any] struct {
	load func() (T, error) // Nil if the value is fixed.

	mu       sync.Mutex
	value    T
	loadedAt time.Time
}

func newReloaded[T any](path string, read func(path string) (T, error)) (*reloaded[T], error) {
	if absolute, err := filepath.Abs(path); err == nil {
		path = absolute
	}
	value, err := read(path)
	r := &reloaded[T]{value: value, loadedAt: time.Now()}
	// A pipe cannot be read again.
	if info, err := os.Stat(path); err == nil && (info.IsDir() || info.Mode().IsRegular()) {
		r.load = func() (T, error) { return read(path) }
	}
	return r, err
}

func (r *reloaded[T]) get() T {
	if r.load == nil {
		return r.value
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	if time.Since(r.loadedAt) >= rereadInterval {
		r.loadedAt = time.Now()
		if value, err := r.load(); err == nil {
			r.value = value
		}
	}
	return r.value
}

func (o *Options) token() (*reloaded[string], error) {
	if o.AccessTokenFile != "" {
		return newReloaded(o.AccessTokenFile, readToken)
	}
	token, err := parseToken(o.AccessToken)
	return &reloaded[string]{value: token}, err
}

func readToken(path string) (string, error) {
	content, err := readLimited(path, tokenFileBytesMax)
	if err != nil {
		return "", invalid("access_token_file", "%v", err)
	}
	token, err := parseToken(decodeText(content))
	if err == nil && token == "" {
		return "", invalid("access_token_file", "%s is empty", path)
	}
	return token, err
}

func parseToken(text string) (string, error) {
	token := strings.TrimSpace(strings.TrimPrefix(text, "\ufeff"))
	if !tokenPattern.MatchString(token) {
		// Do not include the token in the error.
		return "", invalid("access_token", "must be one line, as printed by `quorate token create`")
	}
	return token, nil
}

// transportCredentials returns nil without TLS.
func (o *Options) transportCredentials() (credentials.TransportCredentials, error) {
	if o.TLS != nil {
		return credentials.NewTLS(o.TLS), nil
	}
	if o.CertsDir == "" {
		return nil, nil
	}
	config, err := newReloaded(o.CertsDir, func(dir string) (*tls.Config, error) { return readCerts(dir, o.User) })
	if err != nil {
		return nil, err
	}
	return reloadedTLS{credentials.NewTLS(config.get()), config}, nil
}

// reloadedTLS uses the current certificates for each new connection.
type reloadedTLS struct {
	credentials.TransportCredentials
	config *reloaded[*tls.Config]
}

func (r reloadedTLS) ClientHandshake(
	ctx context.Context, authority string, connection net.Conn,
) (net.Conn, credentials.AuthInfo, error) {
	return credentials.NewTLS(r.config.get()).ClientHandshake(ctx, authority, connection)
}

func (r reloadedTLS) Clone() credentials.TransportCredentials { return r }

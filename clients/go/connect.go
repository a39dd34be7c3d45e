package quorate

import (
	"bytes"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/binary"
	"os"
	"path/filepath"
	"regexp"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"
	"unicode/utf16"

	"google.golang.org/grpc"
	grpcbackoff "google.golang.org/grpc/backoff"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/resolver"
	"google.golang.org/grpc/stats"
)

const (
	endpointDefault = "127.0.0.1:7450"
	endpointsMax    = 64
	timeoutDefault  = 5 * time.Second
	// The time for TCP, TLS and the first HTTP/2 frame. A request does not wait that long before it tries another
	// endpoint.
	connectTimeout = 10 * time.Second
	// A ping waits behind the data that was sent before it, so pings only clean up; health checks detect a frozen
	// endpoint.
	pingInterval = 10 * time.Second
	pingTimeout  = time.Minute
)

// Options configures a client. Unset fields default to the CLI's environment variables, and then to the settings of a
// local `quorate dev` cluster.
type Options struct {
	// Endpoints lists up to 64 HOST:PORT addresses of nodes. Any node accepts any request; list several for failover.
	// A load balancer, or a name with several addresses, also fails over.
	// Defaults to QUORATE_ENDPOINTS, then 127.0.0.1:7450.
	Endpoints []string
	// Keyspace defaults to QUORATE_KEYSPACE, then "default".
	Keyspace string
	// Timeout limits a request, including retries, to between 1 ms and 1 h. Defaults to QUORATE_TIMEOUT, then 5 s. A
	// deadline on the request's context takes precedence.
	Timeout time.Duration
	// CertsDir enables TLS. It is a directory with ca.crt and a user's client.NAME.crt and client.NAME.key. Defaults to
	// QUORATE_CERTS_DIR. Each new connection uses the current files.
	CertsDir string
	// User selects a certificate if the directory has several. Defaults to QUORATE_USER.
	User string
	// TLS, if set, is used instead of CertsDir.
	TLS *tls.Config
	// AccessToken authenticates the client instead of a certificate. Defaults to QUORATE_ACCESS_TOKEN. Without TLS it
	// is sent in plaintext.
	AccessToken string
	// AccessTokenFile is a file with the token, which overrides AccessToken. It may be replaced at any time.
	AccessTokenFile string
	// ContextName selects a context saved by `quorate login`, which supplies the endpoints and credentials that are not
	// set otherwise. Defaults to QUORATE_CONTEXT, then to the current context unless endpoints or certificates are set.
	ContextName string
}

// Connect creates a client. Connections are opened lazily, so it succeeds even if no server is running. It returns an
// *Error with the reason FIELD_INVALID if an option is invalid.
func Connect(options Options) (*Client, error) {
	if text := os.Getenv("QUORATE_ENDPOINTS"); len(options.Endpoints) == 0 && text != "" {
		options.Endpoints = strings.Split(text, ",")
	}
	options.CertsDir = firstNonEmpty(options.CertsDir, os.Getenv("QUORATE_CERTS_DIR"))
	options.User = firstNonEmpty(options.User, os.Getenv("QUORATE_USER"))
	options.AccessToken = firstNonEmpty(options.AccessToken, os.Getenv("QUORATE_ACCESS_TOKEN"))
	if err := options.applySavedContext(); err != nil {
		return nil, err
	}
	if len(options.Endpoints) == 0 {
		options.Endpoints = []string{endpointDefault}
	}
	options.Keyspace = firstNonEmpty(options.Keyspace, os.Getenv("QUORATE_KEYSPACE"), "default")
	if err := checkKeyspace(options.Keyspace); err != nil {
		return nil, err
	}
	if text := os.Getenv("QUORATE_TIMEOUT"); options.Timeout == 0 && text != "" {
		var err error
		if options.Timeout, err = parseDuration(text, "timeout"); err != nil {
			return nil, err
		}
	} else if options.Timeout == 0 {
		options.Timeout = timeoutDefault
	}
	if options.Timeout < time.Millisecond || options.Timeout > timeoutMax {
		return nil, invalid("timeout", "%v; allowed: 1ms to 1h", options.Timeout)
	}
	token, err := options.token()
	if err != nil {
		return nil, err
	}
	security, err := options.transportCredentials()
	if err != nil {
		return nil, err
	}
	l, err := newLink(options.Endpoints, security)
	if err != nil {
		return nil, err
	}
	l.timeout, l.accessToken = options.Timeout, token
	return &Client{link: l, keyspace: options.Keyspace, isOwner: true}, nil
}

// link holds the connections and state that a client shares with its sessions and keyspace clients.
type link struct {
	shared      sharedState
	timeout     time.Duration
	accessToken *reloaded[string]
	// One for each endpoint.
	pools        []*pool
	alarms       alarms
	singleValues singleValues
	// The set of each *LiveConfig that still reports.
	configs sync.Map
	// Canceled when the client is closed.
	lifetime context.Context
	end      context.CancelFunc
}

func newLink(addresses []string, config credentials.TransportCredentials) (*link, error) {
	if len(addresses) > endpointsMax {
		return nil, invalid("endpoints", "%d given; allowed: 1 to %d", len(addresses), endpointsMax)
	}
	l := &link{}
	l.lifetime, l.end = context.WithCancel(context.Background())
	checked := make([]string, len(addresses))
	for i, address := range addresses {
		checked[i] = strings.TrimSpace(address)
		pool, err := newEndpointPool(checked[i], config)
		if err != nil {
			l.close()
			return nil, err
		}
		l.pools = append(l.pools, pool)
	}
	l.shared.endpoints = newEndpoints(checked)
	return l, nil
}

var endpointPattern = regexp.MustCompile(`^(?:(https?)://)?((?:[^\s:/\[\]]+|\[[0-9A-Fa-f:.]+\]):([0-9]{1,5}))$`)

func newEndpointPool(endpoint string, config credentials.TransportCredentials) (*pool, error) {
	match := endpointPattern.FindStringSubmatch(endpoint)
	if match == nil {
		return nil, invalid("endpoints", "`%s` is not an address; allowed: HOST:PORT", endpoint)
	}
	if port, _ := strconv.Atoi(match[3]); port < 1 || port > 65535 {
		return nil, invalid("endpoints", "`%s` has no valid port; allowed: 1 to 65535", endpoint)
	}
	if match[1] == "https" && config == nil {
		return nil, invalid("endpoints", "`%s` needs certificates: set CertsDir or TLS", endpoint)
	}
	options := []grpc.DialOption{
		// Connect to nodes directly, ignoring `http_proxy`.
		grpc.WithNoProxy(),
		// The client has its own retry policy, which knows what is safe to resend.
		grpc.WithDisableRetry(),
		grpc.WithDisableServiceConfig(),
		grpc.WithStatsHandler(sentTracker{}),
		grpc.WithDefaultCallOptions(
			grpc.MaxCallSendMsgSize(messageBytesMax), grpc.MaxCallRecvMsgSize(messageBytesMax)),
		grpc.WithConnectParams(grpc.ConnectParams{
			Backoff: grpcbackoff.Config{
				BaseDelay: reconnectInterval / 5, Multiplier: 1.6, Jitter: 0.2, MaxDelay: reconnectInterval,
			},
			MinConnectTimeout: connectTimeout,
		}),
		grpc.WithKeepaliveParams(keepalive.ClientParameters{
			Time: pingInterval, Timeout: pingTimeout, PermitWithoutStream: true,
		}),
	}
	return newPool(func(names resolver.Builder, refused *refusal) (*grpc.ClientConn, error) {
		own := []grpc.DialOption{
			grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithContextDialer(refused.dialPlain),
		}
		if config != nil && match[1] != "http" {
			own = []grpc.DialOption{grpc.WithTransportCredentials(config)}
		}
		return grpc.NewClient("dns:///"+match[2], slices.Concat(options, append(own, grpc.WithResolvers(names)))...)
	}, newName(match[2]))
}

// prepare returns the context for a call, and a flag that is set once the request is handed to a connection.
func (l *link) prepare(ctx context.Context) (context.Context, *atomic.Bool) {
	if token := l.accessToken.get(); token != "" {
		ctx = metadata.AppendToOutgoingContext(ctx, "authorization", "Bearer "+token)
	}
	isSent := new(atomic.Bool)
	return context.WithValue(ctx, sentKey{}, isSent), isSent
}

// deadline returns the deadline of a request that starts now.
func (l *link) deadline(ctx context.Context) time.Time {
	if deadline, ok := ctx.Deadline(); ok {
		return earlier(deadline, time.Now().Add(timeoutMax))
	}
	return time.Now().Add(l.timeout)
}

// stopped returns an error if the client is closed or the context is done.
func (l *link) stopped(ctx context.Context) error {
	if l.lifetime.Err() != nil {
		return ErrClosed
	}
	return ctx.Err()
}

func (l *link) close() {
	for config := range l.configs.Range {
		config.(*LiveConfig).withdraw()
	}
	l.end()
	for _, pool := range l.pools {
		pool.close()
	}
}

// sentTracker is a stats handler that records whether a call's request was handed to a connection.
type sentTracker struct{}

type sentKey struct{}

func (sentTracker) TagRPC(ctx context.Context, _ *stats.RPCTagInfo) context.Context { return ctx }

func (sentTracker) HandleRPC(ctx context.Context, event stats.RPCStats) {
	if _, ok := event.(*stats.OutHeader); ok {
		if isSent, ok := ctx.Value(sentKey{}).(*atomic.Bool); ok {
			isSent.Store(true)
		}
	}
}

func (sentTracker) TagConn(ctx context.Context, _ *stats.ConnTagInfo) context.Context { return ctx }

func (sentTracker) HandleConn(context.Context, stats.ConnStats) {}

var keyspacePattern = regexp.MustCompile(`^[a-z0-9_-][a-z0-9._-]{0,127}$`)

func checkKeyspace(name string) error {
	if !keyspacePattern.MatchString(name) {
		return invalid("keyspace", "`%s`; allowed: 1 to 128 of a-z 0-9 . _ -, not starting with a dot", name)
	}
	return nil
}

// readCerts loads the CA and the certificate of user, or else of the only user in the directory, or else tls.crt.
func readCerts(dir, user string) (*tls.Config, error) {
	authority, err := readPEM(filepath.Join(dir, "ca.crt"))
	if err != nil {
		return nil, invalid("certs_dir", "%v", err)
	}
	config := &tls.Config{RootCAs: x509.NewCertPool(), MinVersion: tls.VersionTLS12}
	if !config.RootCAs.AppendCertsFromPEM(authority) {
		return nil, invalid("certs_dir", "%s contains no certificate", filepath.Join(dir, "ca.crt"))
	}
	if user == "" {
		found, err := usersIn(dir)
		if err != nil {
			return nil, invalid("certs_dir", "%v", err)
		}
		if len(found) == 0 {
			// The names that cert-manager uses.
			if _, err := os.Stat(filepath.Join(dir, "tls.crt")); err != nil {
				return config, nil
			}
			return withKeyPair(config, filepath.Join(dir, "tls"))
		}
		if len(found) > 1 {
			users := strings.Join(found, ", ")
			return nil, invalid("user", "%s has certificates for several users: %s; set User", dir, users)
		}
		user = found[0]
	}
	return withKeyPair(config, filepath.Join(dir, "client."+user))
}

// withKeyPair adds the certificate path.crt and its key path.key to config.
func withKeyPair(config *tls.Config, path string) (*tls.Config, error) {
	if err := checkSecret(path + ".key"); err != nil {
		return nil, err
	}
	chain, err := readPEM(path + ".crt")
	if err != nil {
		return nil, invalid("certs_dir", "%v", err)
	}
	key, err := readPEM(path + ".key")
	if err != nil {
		return nil, invalid("certs_dir", "%v", err)
	}
	certificate, err := tls.X509KeyPair(chain, key)
	if err != nil {
		return nil, invalid("certs_dir", "%v", err)
	}
	config.Certificates = []tls.Certificate{certificate}
	return config, nil
}

// readPEM reads a PEM file as UTF-8 without byte-order marks, indentation or carriage returns.
func readPEM(path string) ([]byte, error) {
	content, err := os.ReadFile(path)
	// Concatenated files may have a byte-order mark, or no line break, before a block.
	text := strings.ReplaceAll(decodeText(content), "----------BEGIN ", "-----\n-----BEGIN ")
	var normalized []byte
	for _, line := range strings.FieldsFunc(text, func(r rune) bool { return strings.ContainsRune("\r\n\ufeff", r) }) {
		if line = strings.TrimSpace(line); line != "" {
			normalized = append(normalized, line+"\n"...)
		}
	}
	return normalized, err
}

// decodeText decodes UTF-8, or UTF-16 with a byte-order mark, and removes the mark.
func decodeText(content []byte) string {
	text := string(content)
	switch {
	case bytes.HasPrefix(content, []byte{0xff, 0xfe}):
		text = decodeUTF16(content, binary.LittleEndian)
	case bytes.HasPrefix(content, []byte{0xfe, 0xff}):
		text = decodeUTF16(content, binary.BigEndian)
	}
	return strings.TrimPrefix(text, "\ufeff")
}

func decodeUTF16(content []byte, order binary.ByteOrder) string {
	units := make([]uint16, len(content)/2)
	for i := range units {
		units[i] = order.Uint16(content[2*i:])
	}
	return string(utf16.Decode(units))
}

// usersIn lists the users that have a certificate in a directory.
func usersIn(dir string) ([]string, error) {
	entries, err := os.ReadDir(dir)
	var users []string
	for _, entry := range entries {
		name, isClients := strings.CutPrefix(entry.Name(), "client.")
		if user, isCertificate := strings.CutSuffix(name, ".crt"); isClients && isCertificate && user != "" {
			users = append(users, user)
		}
	}
	return users, err
}

// checkSecret rejects a key that other users can access. It may be group-readable, because Kubernetes mounts secrets
// that way.
func checkSecret(path string) error {
	found, err := os.Stat(path)
	if err != nil {
		return invalid("certs_dir", "%v", err)
	}
	if runtime.GOOS != "windows" && found.Mode().Perm()&0o037 != 0 {
		return invalid("key", "%s is accessible to other users; run chmod 600 %s", path, path)
	}
	return nil
}

// firstNonEmpty returns the first string that is not empty.
func firstNonEmpty(texts ...string) string {
	for _, text := range texts {
		if text != "" {
			return text
		}
	}
	return ""
}

package quorate

import (
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
)

const contextsBytesMax = 1 << 20

// savedContexts is the file that `quorate login` writes.
type savedContexts struct {
	Current  string
	Contexts map[string]savedContext
}

type savedContext struct {
	Endpoints []string
	CertsDir  string `json:"certs_dir"`
	User      string
	Session   struct{ Secret string }
}

// applySavedContext fills in the endpoints and credentials that neither the caller nor the environment has set.
func (o *Options) applySavedContext() error {
	name := firstNonEmpty(o.ContextName, os.Getenv("QUORATE_CONTEXT"))
	if name == "" && (len(o.Endpoints) > 0 || o.CertsDir != "" || o.TLS != nil) {
		return nil
	}
	saved, err := loadContext(name)
	if err != nil {
		return err
	}
	if len(o.Endpoints) == 0 {
		o.Endpoints = saved.Endpoints
	}
	o.CertsDir = firstNonEmpty(o.CertsDir, saved.CertsDir)
	if saved.Session.Secret == "" { // A user who logged in with a password may have no certificate.
		o.User = firstNonEmpty(o.User, saved.User)
	} else if slices.Equal(o.Endpoints, saved.Endpoints) { // The token is only for the nodes that it was saved for.
		o.AccessToken = firstNonEmpty(o.AccessToken, saved.Session.Secret)
	}
	return nil
}

// loadContext returns the named context, or else the current one, or else the zero value.
func loadContext(name string) (savedContext, error) {
	const invalidFile = "%s: %v; fix the file, or remove it and log in again"
	home := os.Getenv("HOME")
	path := filepath.Join(firstNonEmpty(home, "$HOME"), ".quorate", "contexts.json")
	var saved savedContexts
	if _, err := os.Stat(path); home != "" && err == nil {
		if err := saved.read(path); err != nil {
			return savedContext{}, invalid("context", invalidFile, path, err)
		}
	}
	found, exists := saved.Contexts[firstNonEmpty(name, saved.Current)]
	if exists && len(found.Endpoints) == 0 {
		return found, invalid("context", invalidFile, path, "invalid `endpoints`")
	}
	if !exists && name != "" {
		available := firstNonEmpty(strings.Join(slices.Sorted(maps.Keys(saved.Contexts)), ", "), "none")
		return found, invalid("context", "no context `%s` in %s (available: %s); run `quorate login`", name, path, available)
	}
	return found, nil
}

func (s *savedContexts) read(path string) error {
	content, err := readLimited(path, contextsBytesMax)
	if err != nil {
		return err
	}
	return json.Unmarshal([]byte(decodeText(content)), s)
}

// readLimited reads a file of at most bytesMax bytes.
func readLimited(path string, bytesMax int) ([]byte, error) {
	file, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer file.Close()
	content, err := io.ReadAll(io.LimitReader(file, int64(bytesMax)+1))
	if len(content) > bytesMax {
		return nil, fmt.Errorf("larger than %d bytes", bytesMax)
	}
	return content, err
}

package quorate

import (
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"
)

const (
	readyTimeMax = 60 * time.Second
	stopTimeMax  = 20 * time.Second
)

// The cluster shared by tests, or nil if there is no server binary.
var shared *cluster

func TestMain(m *testing.M) {
	flag.Parse()
	os.Exit(runTests(m))
}

func runTests(m *testing.M) int {
	program := findProgram()
	for _, variable := range os.Environ() {
		if name, _, _ := strings.Cut(variable, "="); strings.HasPrefix(name, "QUORATE_") {
			os.Unsetenv(name)
		}
	}
	if program == "" {
		fmt.Println(noProgram + "; the examples are skipped, too")
		if err := flag.Set("test.skip", "^Example"); err != nil {
			panic(err)
		}
		return m.Run()
	}
	dir, err := os.MkdirTemp("", "quorate-go-")
	if err != nil {
		panic(err)
	}
	defer os.RemoveAll(dir)
	if shared, err = startCluster(program, dir); err != nil {
		fmt.Println(err)
		return 1
	}
	defer shared.stop()
	os.Setenv("QUORATE_ENDPOINTS", strings.Join(shared.endpoints(), ","))
	return m.Run()
}

const noProgram = "no server binary: set QUORATE or run `cargo build`"

// findProgram returns the server binary: $QUORATE, or else the one built by cargo, or "" if there is none.
func findProgram() string {
	if program := os.Getenv("QUORATE"); program != "" {
		return program
	}
	for _, profile := range []string{"release", "debug"} {
		program := filepath.Join("..", "..", "target", profile, "quorate")
		if _, err := os.Stat(program); err == nil {
			return program
		}
	}
	return ""
}

// cluster is a three-node `quorate dev` cluster in its own directory, on free loopback ports.
type cluster struct {
	program string
	command *exec.Cmd
	ended   chan struct{}

	// Decoded from the ready file.
	CertsDir string `json:"certs"`
	Nodes    []struct {
		ID       uint64
		PID      int
		Endpoint string
	}
}

func startCluster(program, dir string, arguments ...string) (*cluster, error) {
	ready, logName := filepath.Join(dir, "ready.json"), filepath.Join(dir, "log")
	log, err := os.Create(logName)
	if err != nil {
		return nil, err
	}
	defer log.Close()
	arguments = append([]string{"dev", "--port", "0", "--dir", filepath.Join(dir, "data"), "--ready-file", ready},
		arguments...)
	c := &cluster{program: program, command: exec.Command(program, arguments...), ended: make(chan struct{})}
	c.command.Stdout, c.command.Stderr = log, log
	if err := c.command.Start(); err != nil {
		return nil, err
	}
	go func() {
		_ = c.command.Wait() // Any failure is in the log.
		close(c.ended)
	}()
	for started := time.Now(); ; {
		text, err := os.ReadFile(ready)
		if err == nil {
			return c, json.Unmarshal(text, c)
		}
		select {
		case <-c.ended:
		case <-time.After(20 * time.Millisecond):
			if time.Since(started) < readyTimeMax {
				continue
			}
			c.stop()
		}
		text, _ = os.ReadFile(logName)
		return nil, fmt.Errorf("the cluster did not become ready: %s", text)
	}
}

func (c *cluster) endpoints() []string {
	var endpoints []string
	for _, node := range c.Nodes {
		endpoints = append(endpoints, node.Endpoint)
	}
	return endpoints
}

// signal sends a signal to a node's process.
func (c *cluster) signal(t *testing.T, id uint64, signal syscall.Signal) {
	t.Helper()
	for _, node := range c.Nodes {
		if node.ID == id {
			must(t, syscall.Kill(node.PID, signal))
		}
	}
}

// stop stops all nodes. After the second signal, they do not wait for nodes that were killed.
func (c *cluster) stop() {
	for range 2 {
		_ = c.command.Process.Signal(os.Interrupt) // It may have exited already.
		select {
		case <-c.ended:
			return
		case <-time.After(time.Second):
		}
	}
	select {
	case <-c.ended:
	case <-time.After(stopTimeMax):
		_ = c.command.Process.Kill()
		<-c.ended
	}
}

// connect returns a client of the shared cluster.
func connect(t *testing.T) *Client {
	t.Helper()
	if shared == nil {
		t.Skip(noProgram)
	}
	return connectTo(t, Options{Endpoints: shared.endpoints()})
}

func connectTo(t *testing.T, options Options) *Client {
	t.Helper()
	client, err := Connect(options)
	must(t, err)
	t.Cleanup(client.Close)
	return client
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func equal[T comparable](t *testing.T, found, expected T) {
	t.Helper()
	if found != expected {
		t.Fatalf("found %v, expected %v", found, expected)
	}
}

// words joins values with spaces.
func words(values ...any) string { return strings.TrimSpace(fmt.Sprintln(values...)) }

// withTimeout returns a test context with a timeout.
func withTimeout(t *testing.T, timeout time.Duration) context.Context {
	ctx, cancel := context.WithTimeout(t.Context(), timeout)
	t.Cleanup(cancel)
	return ctx
}

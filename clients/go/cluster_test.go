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

// The cluster that tests share; nil: there is no program to start it with.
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
	folder, err := os.MkdirTemp("", "quorate-go-")
	if err != nil {
		panic(err)
	}
	defer os.RemoveAll(folder)
	if shared, err = startCluster(program, folder); err != nil {
		fmt.Println(err)
		return 1
	}
	defer shared.stop()
	os.Setenv("QUORATE_ENDPOINTS", strings.Join(shared.endpoints(), ","))
	return m.Run()
}

const noProgram = "no server: set QUORATE to the program, or run `cargo build`"

// findProgram returns the server, from the variable QUORATE or as cargo has built it; empty: there is none.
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

// cluster is `quorate dev` with three nodes, in a folder of its own and on free ports of loopback.
type cluster struct {
	program string
	command *exec.Cmd
	ended   chan struct{}

	// As the ready file has it.
	CertsDir string `json:"certs"`
	Nodes    []struct {
		ID       uint64
		PID      int
		Endpoint string
	}
}

func startCluster(program, folder string, arguments ...string) (*cluster, error) {
	ready, logName := filepath.Join(folder, "ready.json"), filepath.Join(folder, "log")
	log, err := os.Create(logName)
	if err != nil {
		return nil, err
	}
	defer log.Close()
	arguments = append([]string{"dev", "--port", "0", "--dir", filepath.Join(folder, "data"), "--ready-file", ready},
		arguments...)
	it := &cluster{program: program, command: exec.Command(program, arguments...), ended: make(chan struct{})}
	it.command.Stdout, it.command.Stderr = log, log
	if err := it.command.Start(); err != nil {
		return nil, err
	}
	go func() {
		_ = it.command.Wait() // How it ended is in its log.
		close(it.ended)
	}()
	for began := time.Now(); ; {
		text, err := os.ReadFile(ready)
		if err == nil {
			return it, json.Unmarshal(text, it)
		}
		select {
		case <-it.ended:
		case <-time.After(20 * time.Millisecond):
			if time.Since(began) < readyTimeMax {
				continue
			}
			it.stop()
		}
		text, _ = os.ReadFile(logName)
		return nil, fmt.Errorf("the cluster did not get ready: %s", text)
	}
}

func (it *cluster) endpoints() []string {
	var endpoints []string
	for _, node := range it.Nodes {
		endpoints = append(endpoints, node.Endpoint)
	}
	return endpoints
}

// signal sends a signal to a node, which is one process.
func (it *cluster) signal(t *testing.T, id uint64, signal syscall.Signal) {
	t.Helper()
	for _, node := range it.Nodes {
		if node.ID == id {
			must(t, syscall.Kill(node.PID, signal))
		}
	}
}

// stop ends all nodes. The second signal says that lost ones are not to be waited for.
func (it *cluster) stop() {
	for range 2 {
		_ = it.command.Process.Signal(os.Interrupt) // It may have ended by itself.
		select {
		case <-it.ended:
			return
		case <-time.After(time.Second):
		}
	}
	select {
	case <-it.ended:
	case <-time.After(stopTimeMax):
		_ = it.command.Process.Kill()
		<-it.ended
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

// words are values with spaces between them.
func words(values ...any) string { return strings.TrimSpace(fmt.Sprintln(values...)) }

// soon is a context of a test that waits.
func soon(t *testing.T, timeout time.Duration) context.Context {
	ctx, cancel := context.WithTimeout(t.Context(), timeout)
	t.Cleanup(cancel)
	return ctx
}

package quorate

import (
	"bytes"
	"fmt"
	"io"
	"net"
	"os/exec"
	"sync/atomic"
	"testing"
	"time"
)

const routedKeys = 40

// writerFunc observes the bytes that a balancer relays.
type writerFunc func([]byte)

func (f writerFunc) Write(data []byte) (int, error) {
	f(data)
	return len(data), nil
}

// startBalancer relays each connection to the next target, and reports each request for a key under routed/.
func startBalancer(t *testing.T, onRequest func(), targets ...string) string {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	must(t, err)
	t.Cleanup(func() { _ = listener.Close() })
	observer := writerFunc(func(data []byte) {
		if bytes.Contains(data, []byte("routed/")) {
			onRequest()
		}
	})
	relay := func(to net.Conn, from io.Reader) {
		_, _ = io.Copy(to, from) // The other side notices a broken connection.
		_ = to.Close()
	}
	go func() {
		for turn := 0; ; turn++ {
			inbound, err := listener.Accept()
			if err != nil {
				return
			}
			if outbound, err := net.Dial("tcp", targets[turn%len(targets)]); err == nil {
				go relay(outbound, io.TeeReader(inbound, observer))
				go relay(inbound, outbound)
			}
		}
	}()
	return listener.Addr().String()
}

func TestRoutingOnFiveNodes(t *testing.T) {
	if shared == nil {
		t.Skip(noProgram)
	}
	five, err := startCluster(shared.program, t.TempDir(), "--nodes", "5")
	must(t, err)
	defer five.stop()
	nodes := five.endpoints()
	create := []string{"keyspace", "create", "hashed", "--partitioning", "hash(6)", "--replication", "3"}
	must(t, exec.Command(five.program, append(create, "--endpoints", nodes[0])...).Run())

	t.Run("requests are not forwarded", func(t *testing.T) {
		var receiver atomic.Uint64
		var endpoints []string
		for _, node := range five.Nodes {
			endpoints = append(endpoints, startBalancer(t, func() { receiver.Store(node.ID) }, node.Endpoint))
		}
		client := connectTo(t, Options{Endpoints: endpoints, Keyspace: "hashed"})
		for _, level := range []string{"linearizable", "stale", "eventual:one", "eventual:quorum"} {
			ctx := withTimeout(t, 40*time.Second)
			for direct, turn := 0, 0; direct < routedKeys; turn++ {
				read, err := client.Get(ctx, fmt.Sprint("routed/", turn%routedKeys), Level(level))
				must(t, err)
				direct++
				if read.Receipt.Node != receiver.Load() || level == "linearizable" && read.Receipt.Role != "leader" {
					direct = 0
				}
			}
		}
	})

	t.Run("load balancers and one reachable endpoint", func(t *testing.T) {
		closed, err := net.Listen("tcp", "127.0.0.1:0")
		must(t, err)
		balancer := func(targets ...string) string { return startBalancer(t, func() {}, targets...) }
		lists := [][]string{
			{balancer(nodes...)}, {balancer(nodes...), balancer(nodes[2:]...)}, {closed.Addr().String(), nodes[2]},
		}
		must(t, closed.Close())
		for _, endpoints := range lists {
			client := connectTo(t, Options{Endpoints: endpoints, Keyspace: "hashed"})
			for i := range routedKeys {
				_, err := client.Put(t.Context(), fmt.Sprint("routed/", i), []byte("v"), Level("eventual:quorum"))
				must(t, err)
			}
		}
	})
}

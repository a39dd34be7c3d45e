package quorate

import (
	"net"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
)

// Shorter than one attempt may take, so a retry after a timeout would come too late.
const shortTimeout = 450 * time.Millisecond

// relay forwards connections to an endpoint until it is frozen. Then it accepts them and forwards nothing.
type relay struct {
	endpoint string
	isFrozen atomic.Bool
}

func startRelay(t *testing.T, target string) *relay {
	t.Helper()
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	must(t, err)
	t.Cleanup(func() { _ = listener.Close() })
	r := &relay{endpoint: listener.Addr().String()}
	go func() {
		for inbound, err := listener.Accept(); err == nil; inbound, err = listener.Accept() {
			if outbound, err := net.Dial("tcp", target); err == nil {
				go r.forward(inbound, outbound)
				go r.forward(outbound, inbound)
			}
		}
	}()
	return r
}

func (r *relay) forward(from, to net.Conn) {
	defer to.Close()
	buffer := make([]byte, 4096)
	for count, err := from.Read(buffer); err == nil; count, err = from.Read(buffer) {
		if !r.isFrozen.Load() {
			_, _ = to.Write(buffer[:count]) // The other direction notices a broken connection.
		}
	}
}

func TestAFrozenEndpointDoesNotUseUpAShortTimeout(t *testing.T) {
	for _, isEstablished := range []bool{false, true} {
		running := startNode(t, succeed)
		first := startRelay(t, running.endpoint)
		client := connectTo(t, Options{Endpoints: []string{first.endpoint, running.endpoint}})
		if isEstablished {
			_, err := client.Put(t.Context(), "k", []byte("v"))
			must(t, err)
		}
		first.isFrozen.Store(true)
		for range 2 {
			_, err := client.Put(withTimeout(t, shortTimeout), "k", []byte("v"))
			must(t, err)
		}
	}
}

func TestAWatchBeginsAndContinuesAlthoughAnEndpointIsFrozen(t *testing.T) {
	for _, isEstablished := range []bool{false, true} {
		writer := connect(t)
		running := writer.link.shared.endpoints.addresses[0]
		first := startRelay(t, running)
		first.isFrozen.Store(!isEstablished)
		options := Options{Endpoints: []string{first.endpoint, running}, Keyspace: writer.keyspace, Timeout: shortTimeout}
		watch := startWatch(t, connectTo(t, options), "frozen/")
		first.isFrozen.Store(true)
		_, err := writer.Put(t.Context(), "frozen/k", []byte("v"))
		must(t, err)
		_, err = watch.Next(withTimeout(t, 8*time.Second))
		must(t, err)
	}
}

func TestAlarmsFireOnTimeUnlessCanceled(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var all alarms
		started, fired := time.Now(), make(chan time.Duration, 4)
		record := func() { fired <- time.Since(started) }
		all.after(3*time.Second, record)
		all.after(time.Second, record).cancel()
		all.after(2*time.Second, record)
		equal(t, words(<-fired, <-fired), "2s 3s")
		all.after(time.Second, record)
		equal(t, <-fired, 4*time.Second)
	})
}

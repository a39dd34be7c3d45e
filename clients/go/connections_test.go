package quorate

// Tests of failover behind one endpoint: a load balancer, or a name with several addresses.

import (
	"errors"
	"net"
	"sync/atomic"
	"testing"
	"time"

	pb "quorate/internal/proto"
)

func connectBalanced(t *testing.T, targets ...string) *Client {
	return connectTo(t, Options{Endpoints: []string{startBalancer(t, func() {}, targets...)}, Timeout: conditionTimeout})
}

func TestALadderLeavesAnIsolatedNodeBehindABalancer(t *testing.T) {
	t.Parallel()
	members, endpoints := startMembers(t, 3)
	client := connectBalanced(t, endpoints...)
	members[0].isIsolated.Store(true)
	members[1].isIsolated.Store(true)
	eventually(t, func() bool { return servedBy(t, client, ladder) == 3 })
	eventually(t, func() bool { return members[0].open.Load()+members[1].open.Load() == 0 })
	client.Close()
	eventually(t, func() bool { return members[2].open.Load() == 0 })
}

func TestAReplacedConnectionIsClosedAfterItsCalls(t *testing.T) {
	t.Parallel()
	members, endpoints := startMembers(t, 2)
	client, ended := connectBalanced(t, endpoints...), make(chan error)
	connection := client.link.pools[0].acquire()
	go func() {
		_, err := pb.NewKvClient(connection).Get(t.Context(), &pb.GetRequest{
			Key: []byte("slow"), Consistency: &pb.Consistency{},
		})
		connection.release()
		ended <- err
	}()
	members[0].slow <- struct{}{}
	members[0].isIsolated.Store(true)
	equal(t, servedBy(t, client, "linearizable"), 2)
	members[0].slow <- struct{}{}
	must(t, <-ended)
	eventually(t, func() bool { return members[0].open.Load() == 0 })
}

func TestReconnectsAreLimited(t *testing.T) {
	t.Parallel()
	members, endpoints := startMembers(t, 1)
	client, started := connectTo(t, Options{Endpoints: endpoints}), time.Now()
	members[0].isIsolated.Store(true)
	eventually(t, func() bool {
		_, _ = client.Put(withTimeout(t, 100*time.Millisecond), "k", nil) // It always fails.
		return members[0].accepted.Load() >= 3
	})
	equal(t, time.Since(started) >= reconnectInterval, true)
	client.Close()
	eventually(t, func() bool { return members[0].open.Load() == 0 })
}

func TestAWatchLeavesAnIsolatedNodeBehindABalancer(t *testing.T) {
	t.Parallel()
	members, endpoints := startMembers(t, 2)
	watch := startWatch(t, connectBalanced(t, endpoints...), "")
	members[0].isIsolated.Store(true)
	eventually(t, func() bool {
		event, err := watch.Next(withTimeout(t, conditionTimeout))
		must(t, err)
		return event.Revision == 2
	})
}

func TestAnIncrementAvoidsAFrozenNodeBehindABalancer(t *testing.T) {
	t.Parallel()
	running := startNode(t, succeed)
	first := startRelay(t, running.endpoint)
	client := connectBalanced(t, first.endpoint, running.endpoint)
	_, err := client.Put(t.Context(), "k", nil)
	must(t, err)
	first.isFrozen.Store(true)
	eventually(t, func() bool { return !client.link.pools[0].current.respondedWithin(responseFreshness) })
	// It is not retried after a timeout, so only the health check can save it.
	_, err = client.Update(t.Context(), "k", Increment(1))
	must(t, err)
}

// connectByName returns a client whose only endpoint is a name with these addresses. It fails while there are none.
func connectByName(t *testing.T, addresses *atomic.Pointer[[]string]) *Client {
	client := connectTo(t, Options{Endpoints: []string{"quorate.test:1"}})
	client.link.pools[0].name.lookUp = func() ([]string, error) {
		if found := *addresses.Load(); len(found) > 0 {
			return found, nil
		}
		return nil, errors.New("DNS is down")
	}
	return client
}

func TestANameFailsOverAmongItsAddressesAndFollowsChanges(t *testing.T) {
	t.Parallel()
	members, _ := startMembers(t, 4)
	var addresses atomic.Pointer[[]string]
	addresses.Store(&[]string{members[2].endpoint, members[0].endpoint, members[1].endpoint})
	client := connectByName(t, &addresses)
	members[1].isIsolated.Store(true)
	members[2].isIsolated.Store(true)
	equal(t, servedBy(t, client, "linearizable"), members[0].id)

	addresses.Store(&[]string{})
	members[0].isIsolated.Store(true)
	members[1].server.Stop()
	members[2].isIsolated.Store(false)
	equal(t, servedBy(t, client, "linearizable"), members[2].id)

	members[0].server.Stop()
	members[2].server.Stop()
	_, err := client.Put(withTimeout(t, 300*time.Millisecond), "k", nil)
	equal(t, isRetryable(err), true)
	addresses.Store(&[]string{members[3].endpoint})
	equal(t, servedBy(t, client, "linearizable"), members[3].id)
}

func TestLocalhostWorksWithOneAddressFamily(t *testing.T) {
	t.Parallel()
	_, endpoints := startMembers(t, 1)
	_, port, err := net.SplitHostPort(endpoints[0])
	must(t, err)
	client := connectTo(t, Options{Endpoints: []string{"localhost:" + port}})
	for range 3 {
		servedBy(t, client, "linearizable")
		next := client.link.pools[0].acquireNew()
		next.adopt()
		next.release()
	}
}

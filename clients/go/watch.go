package quorate

import (
	"context"
	"errors"
	"fmt"
	"io"
	"iter"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/proto"

	pb "quorate/internal/proto"
)

const (
	// The interval at which the server sends progress notifications on an idle watch.
	progressTime = 2 * time.Second
	// A stream without messages for this long is considered broken.
	idleTimeoutMax = 3 * progressTime
	// How often a stream's timeouts can double.
	stallsMax = 8
)

// Watch is an active watch. It delivers each committed put and delete exactly once, in revision order. If its
// connection or node fails, it resumes on another node. Only one goroutine may read from it at a time.
type Watch struct {
	messages chan *pb.WatchResponse
	cancel   context.CancelFunc
	isClosed atomic.Bool
	// Closed when the watch ends, after err is set.
	ended chan struct{}
	err   error

	// The unread events of the current message.
	events    []*pb.WatchEvent
	positions map[uint64]Position
	reached   []*pb.WatchPosition
}

// Watch watches the keys that start with prefix, until ctx is done or the watch is closed. Every write acknowledged
// after it returns is delivered. It returns an *Error if no server accepts the watch within Options.Timeout.
//
// Options: OneKey, Between, From, After, Previous, PerRange.
func (c *Client) Watch(ctx context.Context, prefix string, options ...Option) (*Watch, error) {
	set, err := readOptions(watches, options)
	if err != nil {
		return nil, err
	}
	request := &pb.WatchRequest{
		Keyspace: c.keyspace, Start: []byte(set.start), End: []byte(set.end), FromRevision: set.revision,
		Previous: set.previous, PerRange: set.perRange, ProgressIntervalMs: uint32(progressTime.Milliseconds()),
	}
	if set.oneKey {
		request.Key = []byte(prefix)
	} else {
		request.Prefix = []byte(prefix)
	}
	watchContext, cancel := context.WithCancel(ctx)
	watch := &Watch{
		messages: make(chan *pb.WatchResponse), cancel: cancel, ended: make(chan struct{}),
		positions: map[uint64]Position{},
	}
	state := &watchState{link: c.link, request: request, positions: map[uint64]Position{}, timeout: c.link.timeout}
	for _, position := range set.positions {
		watch.positions[position.Range], state.positions[position.Range] = position, position
	}
	state.resetRetries()
	go func() {
		defer close(watch.ended)
		defer cancel()
		watch.err = state.run(watchContext, watch.messages)
	}()
	if err := watch.receive(ctx); err != nil { // The first message has the start positions.
		watch.Close()
		return nil, err
	}
	return watch, nil
}

// Next waits for the next event. It returns the error of ctx, after which the watch remains usable; ErrClosed; or an
// *Error if the watch cannot resume. The reason REVISION_COLLECTED means that it was disconnected for longer than the
// keyspace retains history.
func (w *Watch) Next(ctx context.Context) (Event, error) {
	for len(w.events) == 0 {
		if err := w.receive(ctx); err != nil {
			return Event{}, err
		}
	}
	if w.isClosed.Load() {
		return Event{}, ErrClosed
	}
	event := readEvent(w.events[0])
	w.events = w.events[1:]
	w.advance()
	return event, nil
}

// Events iterates over the events, waiting indefinitely for each. The iteration ends when the watch is closed, or after
// yielding any other error.
func (w *Watch) Events() iter.Seq2[Event, error] {
	return func(yield func(Event, error) bool) {
		for {
			event, err := w.Next(context.Background())
			if errors.Is(err, ErrClosed) || !yield(event, err) || err != nil {
				return
			}
		}
	}
}

// Positions returns the positions from which another watch on the same keys can resume with After, even in another
// process. Resuming never skips an event, but may repeat those of a partly read message, so prefer to call it after
// Next has found no event.
func (w *Watch) Positions() []Position {
	positions := make([]Position, 0, len(w.positions))
	for _, position := range w.positions {
		positions = append(positions, position)
	}
	return positions
}

// Close closes the watch. It may be called at any time, and more than once.
func (w *Watch) Close() {
	w.isClosed.Store(true)
	w.cancel()
	<-w.ended
}

// receive waits for the next message.
func (w *Watch) receive(ctx context.Context) error {
	select {
	case message := <-w.messages:
		w.events, w.reached = message.Events, message.Positions
		w.advance()
		return nil
	case <-w.ended:
		if w.isClosed.Load() {
			return ErrClosed
		}
		return w.err
	case <-ctx.Done():
		return ctx.Err()
	}
}

// advance updates the positions once all events before them have been delivered.
func (w *Watch) advance() {
	if len(w.events) == 0 {
		move(w.positions, w.reached)
		w.reached = nil
	}
}

// watchState is the state of a watch across streams. Each message advances the positions, and a new stream resumes
// after them, so no event is lost or duplicated.
type watchState struct {
	link      *link
	request   *pb.WatchRequest
	positions map[uint64]Position
	// The maximum time to find a server. It is 0 (no limit) once a server has accepted the watch.
	timeout time.Duration
	// Each stream that falls silent doubles the timeouts, and each later message halves them again. A large message on
	// a slow link looks like silence, and must arrive eventually.
	stalls int

	since    time.Time
	visited  map[int]bool
	failures int
	best     *failure
}

// resetRetries resets the retry state before waiting for the next message.
func (w *watchState) resetRetries() {
	w.since, w.visited, w.failures, w.best = time.Now(), map[int]bool{}, 0, nil
}

// run forwards messages from successive streams, and returns the error that ended the watch.
func (w *watchState) run(ctx context.Context, messages chan<- *pb.WatchResponse) error {
	for {
		intended := w.link.shared.endpoints.pick(w.visited)
		index := w.link.shared.detour(destination{index: intended}, w.visited)
		if index != intended {
			w.link.recheck(intended)
		}
		w.visited[index] = true
		connection := w.link.pools[index].acquire()
		failure := w.follow(ctx, index, connection, messages)
		connection.release()
		if err := w.link.stopped(ctx); err != nil {
			return err
		}
		if failure.needsNewConnection() {
			connection.markFailed(failure.isFrozen)
		}
		pause, err := w.failed(index, failure)
		if err != nil {
			return err
		}
		wait(ctx, pause)
		w.link.awaitReplacement(ctx, probeDelayMax)
	}
}

// follow reads one stream until it fails.
func (w *watchState) follow(
	ctx context.Context, index int, connection *connection, messages chan<- *pb.WatchResponse,
) *failure {
	request := proto.Clone(w.request).(*pb.WatchRequest)
	for _, position := range w.positions {
		request.Positions = append(request.Positions, &pb.WatchPosition{
			Range: position.Range, Revision: position.Revision, Key: position.Key,
		})
	}
	// A healthy node sends the first message immediately.
	idleTimeout := min(attemptTime<<min(w.failures, 16), idleTimeoutMax)
	streamContext, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	endpoints := w.link.shared.endpoints
	opening := liveness{w.link, connection, endpoints.others(w.visited), probeDelayMax}
	if w.timeout > 0 {
		opening.delay = probeDelay(w.timeout - time.Since(w.since))
	}
	monitor := func(l liveness) func() {
		ctx, stop := context.WithCancel(streamContext)
		alarm := l.monitor(ctx, cancel)
		return func() { stop(); alarm.cancel() }
	}
	stopMonitor, isOpen := monitor(opening), false
	defer func() { stopMonitor() }()
	var isIdle atomic.Bool
	timer := time.AfterFunc(idleTimeout, func() { isIdle.Store(true); cancel(nil) })
	defer timer.Stop()
	callContext, isSent := w.link.prepare(streamContext)
	stream, err := pb.NewWatchClient(connection).Watch(callContext, request)
	for err == nil {
		var message *pb.WatchResponse
		timer.Reset(idleTimeout)
		if message, err = stream.Recv(); err != nil {
			break
		}
		timer.Stop() // A slow reader must not time out the stream.
		if !isOpen || w.stalls > 0 {
			if isOpen {
				w.stalls--
			}
			stopMonitor()
			others := endpoints.others(map[int]bool{index: true})
			stopMonitor, isOpen = monitor(liveness{w.link, connection, others, probeDelayOfStreams << w.stalls}), true
		}
		connection.noteResponse()
		w.recordMessage(index, message)
		idleTimeout = idleTimeoutMax << w.stalls
		select {
		case messages <- message:
		case <-w.link.lifetime.Done():
		case <-ctx.Done(): // The watch's context, not the stream's: a stream failure must not drop the message.
		}
	}
	if isOpen && (isIdle.Load() || errors.Is(context.Cause(streamContext), errFrozen)) {
		w.stalls = min(w.stalls+1, stallsMax)
	}
	switch {
	case isIdle.Load():
		return &failure{problem: fmt.Sprintf("no message within %v", idleTimeout), isSent: true, isTimeout: true}
	case errors.Is(err, io.EOF):
		return &failure{problem: "the stream ended", isSent: true}
	}
	return connection.readAttemptFailure(streamContext, err, isSent.Load())
}

// recordMessage advances the positions and resets the retry state.
func (w *watchState) recordMessage(index int, message *pb.WatchResponse) {
	w.link.shared.endpoints.markHealthy(index)
	move(w.positions, message.Positions)
	w.timeout = 0
	w.resetRetries()
}

// failed returns the delay before the next stream, or the final error if the failure is permanent or the timeout has
// expired.
func (w *watchState) failed(index int, last *failure) (time.Duration, error) {
	endpoints := w.link.shared.endpoints
	w.failures++
	if w.best == nil || last.priority() >= w.best.priority() {
		w.best = last
	}
	hasUntried := len(w.visited) < len(endpoints.addresses)
	pause := backoff(w.failures - 1)
	if last.rejection != nil {
		if hasUntried && last.isNodeSpecific() {
			return 0, nil
		}
		if !last.rejection.Retryable {
			return 0, w.finalError(last)
		}
		pause = min(max(last.retryAfter, pause), retryAfterMax)
	}
	w.link.shared.markFailed(index)
	if !hasUntried {
		clear(w.visited)
		if w.best.isNodeSpecific() {
			return 0, w.finalError(w.best)
		}
	}
	if w.timeout > 0 && time.Since(w.since)+pause >= w.timeout {
		return 0, w.finalError(w.best)
	}
	if hasUntried && w.failures == 1 {
		return 0, nil // Another endpoint may be healthy.
	}
	return jittered(pause), nil
}

func (w *watchState) finalError(best *failure) error {
	err := best.toError(w.failures, time.Since(w.since), w.link.shared.endpoints.String())
	err.Effect = EffectNone
	return err
}

func move(positions map[uint64]Position, reached []*pb.WatchPosition) {
	for _, position := range reached {
		positions[position.Range] = Position{Range: position.Range, Revision: position.Revision, Key: position.Key}
	}
}

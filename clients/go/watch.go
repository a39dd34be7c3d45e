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
	// A server says after this time how far the watch has come, if nothing happens.
	progressTime = 2 * time.Second
	// A stream that is silent for longer is lost.
	silenceMax = 3 * progressTime
)

// Watch is a watch under way. It tells each committed put and delete once, those of a key in their order. When its
// connection or node is lost, it goes on at another one. It has one reader at a time.
type Watch struct {
	messages chan *pb.WatchResponse
	cancel   context.CancelFunc
	isClosed atomic.Bool
	// Closed when the watch has ended, after err was set.
	ended chan struct{}
	err   error

	// Of the message that is being read out.
	events    []*pb.WatchEvent
	positions map[uint64]Position
	reached   []*pb.WatchPosition
}

// Watch watches all keys that start with prefix, until ctx ends or the watch is closed. Once it has returned, all that
// is acknowledged from then on is told. It returns an *Error if no server has taken the watch on within
// Options.Timeout.
//
// Options: OneKey, Between, From, After, Previous.
func (c *Client) Watch(ctx context.Context, prefix string, options ...Option) (*Watch, error) {
	set, err := readOptions(watches, options)
	if err != nil {
		return nil, err
	}
	request := &pb.WatchRequest{
		Keyspace: c.keyspace, Start: []byte(set.start), End: []byte(set.end), FromRevision: set.revision,
		Previous: set.previous, ProgressIntervalMs: uint32(progressTime.Milliseconds()),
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
	course := &course{link: c.link, request: request, positions: map[uint64]Position{}, patience: c.link.timeout}
	for _, position := range set.positions {
		watch.positions[position.Range], course.positions[position.Range] = position, position
	}
	course.seek()
	go func() {
		defer close(watch.ended)
		defer cancel()
		watch.err = course.run(watchContext, watch.messages)
	}()
	if err := watch.receive(ctx); err != nil { // The first message says where the watch begins.
		watch.Close()
		return nil, err
	}
	return watch, nil
}

// Next waits for the next event. Its errors are that of ctx, after which the watch goes on; ErrClosed; or an *Error
// where the watch cannot go on: with the reason REVISION_COLLECTED it was away for longer than the keyspace keeps its
// history.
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
	w.arrive()
	return event, nil
}

// Events yields all events, and waits for the next one for as long as the watch goes on. It ends when the watch is
// closed; any other error is the last that it yields.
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

// Positions says where the watch has come to: another one of the same keys goes on there, also in another process, if
// it is given them with After. No event is lost by that; those that came with the last one in one message may come
// again, so the best moment is when Next has found nothing.
func (w *Watch) Positions() []Position {
	positions := make([]Position, 0, len(w.positions))
	for _, position := range w.positions {
		positions = append(positions, position)
	}
	return positions
}

// Close ends the watch. It may be called at any time, and more than once.
func (w *Watch) Close() {
	w.isClosed.Store(true)
	w.cancel()
	<-w.ended
}

// receive takes the next message.
func (w *Watch) receive(ctx context.Context) error {
	select {
	case message := <-w.messages:
		w.events, w.reached = message.Events, message.Positions
		w.arrive()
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

// arrive moves the positions once all events before them are told.
func (w *Watch) arrive() {
	if len(w.events) == 0 {
		move(w.positions, w.reached)
		w.reached = nil
	}
}

// course is the way of a watch over its streams. What a server has told moves the positions, and the next stream
// begins behind them: so no event is lost, and none comes twice.
type course struct {
	link      *link
	request   *pb.WatchRequest
	positions map[uint64]Position
	// How long a server is looked for; 0: for ever, once one has taken the watch on.
	patience time.Duration

	since    time.Time
	visited  map[int]bool
	failures int
	told     *failure
}

// seek says that from now on a server is looked for.
func (it *course) seek() {
	it.since, it.visited, it.failures, it.told = time.Now(), map[int]bool{}, 0, nil
}

// run hands over what streams tell, and returns why the watch has ended.
func (it *course) run(ctx context.Context, messages chan<- *pb.WatchResponse) error {
	for {
		index := it.link.known.endpoints.pick(it.visited)
		it.visited[index] = true
		failure := it.follow(ctx, index, messages)
		if err := it.link.stopped(ctx); err != nil {
			return err
		}
		pause, err := it.failed(index, failure)
		if err != nil {
			return err
		}
		wait(ctx, pause)
	}
}

// follow reads one stream until it is lost.
func (it *course) follow(ctx context.Context, index int, messages chan<- *pb.WatchResponse) *failure {
	request := proto.Clone(it.request).(*pb.WatchRequest)
	for _, position := range it.positions {
		request.Positions = append(request.Positions, &pb.WatchPosition{
			Range: position.Range, Revision: position.Revision, Key: position.Key,
		})
	}
	// The first message is there at once if the node is well.
	silence := min(attemptTime<<min(it.failures, 16), silenceMax)
	streamContext, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	endpoints := it.link.known.endpoints
	opening := liveness{it.link, index, endpoints.others(it.visited), probeDelayMax}
	if it.patience > 0 {
		opening.delay = probeDelay(it.patience - time.Since(it.since))
	}
	stopOpening := opening.monitor(streamContext, cancel)
	defer stopOpening()
	open := liveness{it.link, index, endpoints.others(map[int]bool{index: true}), probeDelayOfStreams}
	stopOpen := open.monitor(streamContext, cancel)
	defer stopOpen()
	var isSilent atomic.Bool
	timer := time.AfterFunc(silence, func() { isSilent.Store(true); cancel(nil) })
	defer timer.Stop()
	callContext, isSent := it.link.prepare(streamContext)
	stream, err := pb.NewWatchClient(it.link.connections[index]).Watch(callContext, request)
	for err == nil {
		var message *pb.WatchResponse
		timer.Reset(silence)
		if message, err = stream.Recv(); err != nil {
			break
		}
		timer.Stop() // A reader may take its time.
		stopOpening()
		it.take(index, message)
		silence = silenceMax
		select {
		case messages <- message:
		case <-it.link.life.Done():
		case <-ctx.Done(): // That of the watch: whatever becomes of the stream, the message must not be lost.
		}
	}
	switch {
	case isSilent.Load():
		return &failure{problem: fmt.Sprintf("nothing came within %v", silence), isSent: true, isTimeout: true}
	case errors.Is(err, io.EOF):
		return &failure{problem: "the stream has ended", isSent: true}
	}
	return readAttemptFailure(streamContext, err, isSent.Load())
}

// take takes note of what was told.
func (it *course) take(index int, message *pb.WatchResponse) {
	it.link.known.endpoints.isFine(index)
	move(it.positions, message.Positions)
	it.patience = 0
	it.seek()
}

// failed returns the pause before the next stream; or what went wrong, if there is to be none: it cannot pass, or the
// patience is at its end.
func (it *course) failed(index int, last *failure) (time.Duration, error) {
	endpoints := it.link.known.endpoints
	it.failures++
	if it.told == nil || last.weight() >= it.told.weight() {
		it.told = last
	}
	hasUntried := len(it.visited) < len(endpoints.addresses)
	pause := backoff(it.failures - 1)
	if last.refusal != nil {
		if hasUntried && last.isOneNodesView() {
			return 0, nil
		}
		if !last.refusal.Retryable {
			return 0, it.giveUp(last)
		}
		pause = min(max(last.retryAfter, pause), retryAfterMax)
	}
	endpoints.rest(index)
	if !hasUntried {
		clear(it.visited)
		if it.told.isOneNodesView() {
			return 0, it.giveUp(it.told)
		}
	}
	if it.patience > 0 && time.Since(it.since)+pause >= it.patience {
		return 0, it.giveUp(it.told)
	}
	if hasUntried && it.failures == 1 {
		return 0, nil // Another endpoint may be well.
	}
	return jittered(pause), nil
}

func (it *course) giveUp(told *failure) error {
	err := told.told(it.failures, time.Since(it.since), it.link.known.endpoints.String())
	err.Effect = EffectNone
	return err
}

func move(positions map[uint64]Position, reached []*pb.WatchPosition) {
	for _, it := range reached {
		positions[it.Range] = Position{Range: it.Range, Revision: it.Revision, Key: it.Key}
	}
}

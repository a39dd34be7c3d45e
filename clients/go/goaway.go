package quorate

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"net"
	"sync/atomic"

	"google.golang.org/grpc/codes"
)

// A TLS port rejects a plaintext client with an empty SETTINGS frame, followed by an HTTP/2 GOAWAY frame with the code
// INADEQUATE_SECURITY and an explanation. The gRPC library discards the explanation and reconnects, so this file reads
// it from the connection and keeps it for the calls that fail.

const (
	frameHeadBytes     = 9
	frameGoAway        = 7
	inadequateSecurity = 12
)

var emptySettings = []byte{0, 0, 0, 4, 0, 0, 0, 0, 0}

// refusal holds the explanation with which the server rejected the latest TCP connection of a connection, if it did.
type refusal struct{ text atomic.Pointer[string] }

// dialPlain opens a plaintext connection.
func (r *refusal) dialPlain(ctx context.Context, address string) (net.Conn, error) {
	var dialer net.Dialer
	connection, err := dialer.DialContext(ctx, "tcp", address)
	if err != nil {
		r.text.Store(nil)
		return nil, err
	}
	return &plainConnection{Conn: connection, refusal: r}, nil
}

// asError returns nil if the server gave no explanation.
func (r *refusal) asError() *Error {
	text := r.text.Load()
	if text == nil {
		return nil
	}
	return &Error{Message: *text, Code: codes.PermissionDenied, Effect: EffectNone}
}

type plainConnection struct {
	net.Conn
	refusal *refusal
	hasRead bool
}

func (p *plainConnection) Read(buffer []byte) (int, error) {
	count, err := p.Conn.Read(buffer)
	if !p.hasRead && count > 0 {
		p.hasRead = true
		if text := readGoAway(buffer[:count]); text != "" {
			p.refusal.text.Store(&text)
			return 0, errors.New("the server closed the connection: " + text)
		}
		p.refusal.text.Store(nil)
	}
	return count, err
}

// readGoAway returns the explanation if the first bytes from the server are such a rejection, and "" otherwise.
func readGoAway(sent []byte) string {
	frame, ok := bytes.CutPrefix(sent, emptySettings)
	const textAt = frameHeadBytes + 8 // After the last stream ID and the error code.
	if !ok || len(frame) < textAt || frame[3] != frameGoAway ||
		binary.BigEndian.Uint32(frame[textAt-4:]) != inadequateSecurity {
		return ""
	}
	return string(frame[textAt:])
}

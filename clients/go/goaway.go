package quorate

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"net"
	"strings"

	"google.golang.org/grpc/codes"
)

// A TLS port rejects a plaintext client with an empty SETTINGS frame, followed by an HTTP/2 GOAWAY frame with the code
// INADEQUATE_SECURITY and an explanation. The gRPC library discards the explanation and reconnects, so this file reads
// it from the connection and turns it into the connection error.

const (
	frameHeadBytes     = 9
	frameGoAway        = 7
	inadequateSecurity = 12
	goAwayPrefix       = "the server closed the connection: "
)

var emptySettings = []byte{0, 0, 0, 4, 0, 0, 0, 0, 0}

// dialPlain opens a plaintext connection.
func dialPlain(ctx context.Context, address string) (net.Conn, error) {
	var dialer net.Dialer
	connection, err := dialer.DialContext(ctx, "tcp", address)
	if err != nil {
		return nil, err
	}
	return &plainConnection{Conn: connection}, nil
}

type plainConnection struct {
	net.Conn
	hasRead bool
}

func (p *plainConnection) Read(buffer []byte) (int, error) {
	count, err := p.Conn.Read(buffer)
	if !p.hasRead && count > 0 {
		p.hasRead = true
		if text := readGoAway(buffer[:count]); text != "" {
			return 0, errors.New(goAwayPrefix + text)
		}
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

// goAwayError extracts the explanation from a gRPC error message. It returns nil if there is none.
func goAwayError(message string) *Error {
	_, text, ok := strings.Cut(message, goAwayPrefix)
	if !ok {
		return nil
	}
	return &Error{Message: strings.TrimRight(text, `"\`), Code: codes.PermissionDenied, Effect: EffectNone}
}

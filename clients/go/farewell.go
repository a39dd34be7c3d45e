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
	farewellMark       = "the server closed the connection: "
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

func (it *plainConnection) Read(buffer []byte) (int, error) {
	count, err := it.Conn.Read(buffer)
	if !it.hasRead && count > 0 {
		it.hasRead = true
		if text := readFarewell(buffer[:count]); text != "" {
			return 0, errors.New(farewellMark + text)
		}
	}
	return count, err
}

// readGoAway returns the explanation if the first bytes from the server are such a rejection, and "" otherwise.
func readFarewell(sent []byte) string {
	frame, isThere := bytes.CutPrefix(sent, emptySettings)
	const textAt = frameHeadBytes + 8 // After the last stream ID and the error code.
	if !isThere || len(frame) < textAt || frame[3] != frameGoAway ||
		binary.BigEndian.Uint32(frame[textAt-4:]) != inadequateSecurity {
		return ""
	}
	return string(frame[textAt:])
}

// goAwayError extracts the explanation from a gRPC error message. It returns nil if there is none.
func farewellIn(message string) *Error {
	_, text, isThere := strings.Cut(message, farewellMark)
	if !isThere {
		return nil
	}
	return &Error{Message: strings.TrimRight(text, `"\`), Code: codes.PermissionDenied, Effect: EffectNone}
}

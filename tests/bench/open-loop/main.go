// Command open-loop sends puts at a fixed rate, however slowly they are served, and prints how many succeed per second.
// It never retries. It speaks unary gRPC to Quorate or to etcd's API, or HTTP/1.1 to Quorate.
package main

import (
	"bytes"
	"context"
	"encoding/binary"
	"flag"
	"fmt"
	"io"
	"log"
	"math/rand/v2"
	"net/http"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

const (
	keys = 1000
	// The requests in flight without a rate.
	depth = 512
)

var value = bytes.Repeat([]byte("v"), 256)

// field encodes a length-delimited protobuf field.
func field(number byte, data []byte) []byte {
	return append(binary.AppendUvarint([]byte{number<<3 | 2}, uint64(len(data))), data...)
}

// newPut builds the request that puts a random key.
func newPut(ctx context.Context, api, endpoint string, timeout time.Duration) (*http.Request, error) {
	key := fmt.Appendf(nil, "key-%d", rand.IntN(keys))
	var path string
	var message []byte
	switch api {
	case "http":
		url := fmt.Sprintf("http://%s/v1/kv/%s", endpoint, key)
		return http.NewRequestWithContext(ctx, http.MethodPut, url, bytes.NewReader(value))
	case "grpc":
		path, message = "/quorate.v1.Kv/Put", append(field(2, key), field(3, value)...)
	case "etcd":
		path, message = "/etcdserverpb.KV/Put", append(field(1, key), field(2, value)...)
	default:
		return nil, fmt.Errorf("invalid API %q; allowed: grpc, etcd, http", api)
	}
	frame := append(binary.BigEndian.AppendUint32([]byte{0}, uint32(len(message))), message...)
	request, err := http.NewRequestWithContext(ctx, http.MethodPost, "http://"+endpoint+path, bytes.NewReader(frame))
	if err != nil {
		return nil, err
	}
	request.Header.Set("content-type", "application/grpc")
	request.Header.Set("te", "trailers")
	request.Header.Set("grpc-timeout", fmt.Sprintf("%dm", timeout.Milliseconds()))
	return request, nil
}

// isServed sends a request, and reports whether it succeeded.
func isServed(client *http.Client, request *http.Request) bool {
	response, err := client.Do(request)
	if err != nil {
		return false
	}
	defer response.Body.Close()
	if _, err := io.Copy(io.Discard, response.Body); err != nil {
		return false
	}
	if request.Method == http.MethodPut {
		return response.StatusCode < 300
	}
	return response.Trailer.Get("grpc-status") == "0"
}

func main() {
	api := flag.String("api", "grpc", "grpc, etcd or http")
	list := flag.String("endpoints", "", "comma-separated addresses, which are chosen at random")
	rate := flag.Float64("rate", 0, "puts per second; 0 keeps 512 in flight")
	duration := flag.Duration("duration", 20*time.Second, "how long to send puts")
	timeout := flag.Duration("timeout", 2*time.Second, "the timeout of a put")
	flag.Parse()

	var protocols http.Protocols
	protocols.SetHTTP1(*api == "http")
	protocols.SetUnencryptedHTTP2(*api != "http")
	transport := &http.Transport{Protocols: &protocols, MaxIdleConnsPerHost: 1 << 16}
	if *api != "http" {
		// As a gRPC client does.
		transport.MaxConnsPerHost = 1
	}
	client, endpoints := &http.Client{Transport: transport}, strings.Split(*list, ",")

	var served atomic.Int64
	started := time.Now()
	put := func() {
		ctx, cancel := context.WithTimeout(context.Background(), *timeout)
		defer cancel()
		request, err := newPut(ctx, *api, endpoints[rand.IntN(len(endpoints))], *timeout)
		if err != nil {
			log.Fatal(err)
		}
		if isServed(client, request) && time.Since(started) < *duration {
			served.Add(1)
		}
	}
	var running sync.WaitGroup
	if *rate == 0 {
		for range depth {
			running.Go(func() {
				for time.Since(started) < *duration {
					put()
				}
			})
		}
	}
	for count := 0.0; count < *rate*duration.Seconds(); count++ {
		time.Sleep(time.Duration(count / *rate * float64(time.Second)) - time.Since(started))
		running.Go(put)
	}
	running.Wait()
	fmt.Printf("%.0f\n", float64(served.Load())/duration.Seconds())
}

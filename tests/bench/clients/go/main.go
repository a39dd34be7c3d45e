// Command load is the Go and HTTP load of ../../speed/clients.py, which describes its arguments.
package main

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"log"
	"net/http"
	"os"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"quorate"
)

const warmUp = 500 * time.Millisecond

// request sends one request for a key.
type request func(key string) error

func must[T any](result T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return result
}

func errorOf[T any](_ T, err error) error { return err }

// sendHTTP reads the whole response, and fails unless its status is a success.
func sendHTTP(client *http.Client, method, url string, body []byte) ([]byte, error) {
	response, err := client.Do(must(http.NewRequest(method, url, bytes.NewReader(body))))
	if err != nil {
		return nil, err
	}
	defer response.Body.Close()
	if response.StatusCode >= http.StatusMultipleChoices {
		return nil, fmt.Errorf("%s %s: %s", method, url, response.Status)
	}
	return io.ReadAll(response.Body)
}

// connect returns the put and the get of a store.
func connect(store string, endpoints []string, value []byte) (put, get request) {
	ctx, url := context.Background(), "http://"+endpoints[0]
	web := &http.Client{Transport: &http.Transport{MaxIdleConnsPerHost: 1024}}
	switch store {
	case "quorate":
		client := must(quorate.Connect(quorate.Options{Endpoints: endpoints}))
		put = func(key string) error { return errorOf(client.Put(ctx, key, value)) }
		get = func(key string) error { return errorOf(client.Get(ctx, key)) }
	case "etcd":
		client, text := must(clientv3.New(clientv3.Config{Endpoints: endpoints})), string(value)
		put = func(key string) error { return errorOf(client.Put(ctx, key, text)) }
		get = func(key string) error { return errorOf(client.Get(ctx, key)) }
	case "quorate-http":
		put = func(key string) error { return errorOf(sendHTTP(web, "PUT", url+"/v1/kv/"+key, value)) }
		get = func(key string) error { return errorOf(sendHTTP(web, "GET", url+"/v1/kv/"+key, nil)) }
	case "etcd-http":
		call := func(method string, fields map[string][]byte) error {
			body, err := sendHTTP(web, "POST", url+"/v3/kv/"+method, must(json.Marshal(fields)))
			if err != nil {
				return err
			}
			return json.Unmarshal(body, &struct{ Kvs []struct{ Value []byte } }{})
		}
		put = func(key string) error { return call("put", map[string][]byte{"key": []byte(key), "value": value}) }
		get = func(key string) error { return call("range", map[string][]byte{"key": []byte(key)}) }
	default:
		log.Fatalf("unknown store %q", store)
	}
	return put, get
}

// rate returns the requests per second of callers that each have a key of their own.
func rate(send request, callers int, duration time.Duration) float64 {
	var done atomic.Int64
	var group sync.WaitGroup
	began := time.Now()
	for caller := range callers {
		group.Go(func() {
			for isFirst := true; isFirst || time.Since(began) < duration; isFirst = false {
				if err := send(fmt.Sprint("key-", caller)); err != nil {
					log.Fatal(err)
				}
				done.Add(1)
			}
		})
	}
	group.Wait()
	return float64(done.Load()) / time.Since(began).Seconds()
}

func main() {
	callers, size := must(strconv.Atoi(os.Args[3])), must(strconv.Atoi(os.Args[4]))
	duration := must(time.ParseDuration(os.Args[5] + "s"))
	put, get := connect(os.Args[1], strings.Split(os.Args[2], ","), bytes.Repeat([]byte("v"), size))
	for _, send := range []request{put, get} {
		rate(send, callers, warmUp)
		fmt.Println(rate(send, callers, duration))
	}
}

// Command conformance is the Go driver of the clients' conformance scenario. clients/conformance/README.md defines its
// commands.
package main

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"iter"
	"log"
	"maps"
	"os"
	"time"

	"quorate"
)

type command struct {
	Op, Keyspace, Key, Value, Prefix, Context, Token, Level string
	Gate, Reader                                            string
	Revision                                                uint64
	Endpoints                                               []string
	CertsDir                                                string `json:"certs_dir"`
	TokenFile                                               string `json:"token_file"`
	CacheDir                                                string `json:"cache_dir"`
	Layers                                                  []string
	TimeoutMillis                                           int `json:"timeout_ms"`
	TTLMillis                                               int `json:"ttl_ms"`
	MaxAgeMillis                                            int `json:"max_age_ms"`
	Compare, Spans                                          [][2]any
	Then, Otherwise                                         []step
	Change                                                  change
	Limit                                                   int
}

type driver struct {
	client        *quorate.Client
	lock          *quorate.Lock
	config        *quorate.LiveConfig
	nextLeader    func() (*quorate.Entry, error, bool)
	stopObserving func()
}

func main() {
	var d driver
	input, output := json.NewDecoder(os.Stdin), json.NewEncoder(os.Stdout)
	for input.More() {
		var c command
		if err := input.Decode(&c); err != nil {
			log.Fatal(err)
		}
		result, err := d.run(context.Background(), c)
		response := map[string]any{"result": result}
		if err != nil {
			failure := &quorate.Error{}
			errors.As(err, &failure)
			response = map[string]any{"error": err.Error(), "reason": failure.Reason, "effect": failure.Effect}
		}
		if err := output.Encode(response); err != nil {
			log.Fatal(err)
		}
	}
}

func millis(count int) time.Duration { return time.Duration(count) * time.Millisecond }

func (d *driver) run(ctx context.Context, c command) (result any, err error) {
	if c.Op == "connect" {
		d.client, err = quorate.Connect(quorate.Options{
			Endpoints: c.Endpoints, CertsDir: c.CertsDir, AccessToken: c.Token, ContextName: c.Context,
			Timeout: millis(c.TimeoutMillis), AccessTokenFile: c.TokenFile,
		})
		return nil, err
	}
	client, err := d.client.Keyspace(c.Keyspace)
	if err != nil {
		return nil, err
	}
	switch c.Op {
	case "campaign":
		ttl := cmp.Or(millis(c.TTLMillis), time.Minute)
		if d.lock, err = client.Election(c.Key).Campaign(ctx, []byte(c.Value), ttl); err == nil {
			result = d.lock.Token
		}
	case "leader":
		leader, err := client.Election(c.Key).Leader(ctx)
		return valueOf(leader), err
	case "observe":
		if d.stopObserving != nil {
			d.stopObserving()
		}
		d.nextLeader, d.stopObserving = iter.Pull2(client.Election(c.Key).Observe(ctx))
	case "next_leader":
		leader, err, _ := d.nextLeader()
		return valueOf(leader), err
	case "is_lost":
		select {
		case <-d.lock.Done():
			result = errors.Is(d.lock.Err(), quorate.ErrLost)
		default:
			result = false
		}
	case "fenced_put":
		if _, err = d.lock.Put(ctx, c.Key, []byte(c.Value)); errors.Is(err, quorate.ErrLost) {
			return false, nil
		}
		result = true
	case "unlock":
		err = d.lock.Unlock(ctx)
	case "follow":
		options := quorate.ConfigOptions{
			OnChange: validate, Layers: c.Layers, CacheDir: c.CacheDir, CacheMaxAge: millis(c.MaxAgeMillis),
		}
		d.config, err = client.LiveConfig(ctx, c.Key, options)
	case "values":
		result = maps.Collect(d.config.Values().All())
	case "instance":
		result = d.config.Status().Instance
	case "is_cached":
		result = d.config.Status().Cached
	case "describe":
		result = fmt.Sprintf("%v %+v %#v %#v", d.config, d.config.Values(), d.config, *d.config.Values())
	case "report":
		if c.Value == "" {
			d.config.ReportHealthy()
		} else {
			d.config.ReportFailure(c.Value)
		}
	case "close":
		d.client.Close()
	case "unfollow":
		d.config.Close()
	default:
		return runData(ctx, client, c)
	}
	return result, err
}

func validate(values *quorate.ConfigValues) error {
	if value, exists := values.Lookup("reject"); exists {
		return errors.New(value)
	}
	return nil
}

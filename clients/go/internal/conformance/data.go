package main

import (
	"context"
	"errors"
	"os"
	"slices"
	"strings"
	"time"

	"quorate"
)

type step struct {
	Put, Get, Delete, Value string
	TTL                     int
}

type change struct {
	Increment      int64
	Add, Remove    []string
	Put, PutLatest string
	Fields         map[string]change
}

// runData runs the commands that read and write keys.
func runData(ctx context.Context, client *quorate.Client, c command) (any, error) {
	var level []quorate.Option
	if c.Level != "" {
		level = append(level, quorate.Level(c.Level))
	}
	switch c.Op {
	case "served":
		return served(ctx, client, c, level)
	case "read":
		entry, err := read(ctx, client, c)
		if err != nil {
			return nil, err
		}
		return shown(entry), nil
	case "merge":
		return merge(ctx, client, c, level)
	case "put":
		written, err := client.Put(ctx, c.Key, []byte(c.Value), level...)
		if err != nil {
			return nil, err
		}
		return written.Revision, nil
	case "get", "typed":
		got, err := client.Get(ctx, c.Key, level...)
		if err != nil || !got.Found {
			return nil, err
		}
		if c.Op == "typed" {
			return stateOf(got.Typed), nil
		}
		return string(got.Value), nil
	case "update":
		updated, err := client.Update(ctx, c.Key, c.Change.build())
		if err != nil {
			return nil, err
		}
		return stateOf(updated.Typed), nil
	case "transaction":
		return transact(ctx, client, c)
	case "query":
		return query(ctx, client, c)
	}
	return nil, errors.New("unknown command " + c.Op)
}

// served returns the rung that served a put or, without a value, a get.
func served(ctx context.Context, client *quorate.Client, c command, level []quorate.Option) (any, error) {
	if c.Value == "" {
		got, err := client.Get(ctx, c.Key, level...)
		if err != nil {
			return nil, err
		}
		return got.Receipt.Rung, nil
	}
	written, err := client.Put(ctx, c.Key, []byte(c.Value), level...)
	if err != nil {
		return nil, err
	}
	return written.Receipt.Rung, nil
}

// unionOf returns the sorted union of comma-separated lists.
func unionOf(lists [][]byte) string {
	var items []string
	for _, list := range lists {
		items = append(items, strings.FieldsFunc(string(list), func(r rune) bool { return r == ',' })...)
	}
	slices.Sort(items)
	return strings.Join(slices.Compact(items), ",")
}

func transact(ctx context.Context, client *quorate.Client, c command) (any, error) {
	transaction := quorate.Transaction{Then: operations(c.Then), Else: operations(c.Otherwise)}
	for _, condition := range c.Compare {
		expect := quorate.Absent()
		switch state := condition[1].(type) {
		case string:
			expect = quorate.Value([]byte(state))
		case float64:
			expect = quorate.Revision(uint64(state))
		case bool:
			if state {
				expect = quorate.Present()
			}
		}
		transaction.If = append(transaction.If, quorate.Condition{Key: condition[0].(string), Expect: expect})
	}
	done, err := client.Transact(ctx, transaction)
	if err != nil {
		return nil, err
	}
	values := []any{}
	for _, entry := range done.Entries {
		values = append(values, valueOf(entry))
	}
	return []any{done.Succeeded, values}, nil
}

func operations(steps []step) (all []quorate.Operation) {
	for _, s := range steps {
		switch {
		case s.Get != "":
			all = append(all, quorate.OpGet(s.Get))
		case s.Delete != "":
			all = append(all, quorate.OpDelete(s.Delete))
		case s.TTL != 0:
			all = append(all, quorate.OpPutWith(s.Put, []byte(s.Value), quorate.TTL(millis(s.TTL))))
		default:
			all = append(all, quorate.OpPut(s.Put, []byte(s.Value)))
		}
	}
	return all
}

func query(ctx context.Context, client *quorate.Client, c command) (any, error) {
	var match quorate.Match
	for _, span := range c.Spans {
		match = quorate.AnyOf(match, matchOf[string](span), matchOf[float64](span))
		if span == [2]any{} {
			match = quorate.AllTerms()
		}
	}
	keys := []string{}
	for entry, err := range client.Query(ctx, c.Key, match, quorate.Prefix(c.Prefix), quorate.Limit(c.Limit)) {
		if err != nil {
			return nil, err
		}
		keys = append(keys, entry.Key)
	}
	return keys, nil
}

// matchOf matches nothing unless a bound has the type T.
func matchOf[T quorate.Term](span [2]any) quorate.Match {
	low, hasLow := span[0].(T)
	high, hasHigh := span[1].(T)
	switch {
	case hasLow && hasHigh && low == high:
		return quorate.Equal(low)
	case hasLow && hasHigh:
		return quorate.Span(low, high)
	case hasLow:
		return quorate.AtLeast(low)
	case hasHigh:
		return quorate.AtMost(high)
	}
	return quorate.Match{}
}

func (c change) build() quorate.Change {
	switch {
	case c.Increment != 0:
		return quorate.Increment(c.Increment)
	case c.Add != nil:
		return quorate.AddElements(c.Add...)
	case c.Remove != nil:
		return quorate.RemoveElements(c.Remove...)
	case c.Put != "":
		return quorate.PutField([]byte(c.Put))
	case c.PutLatest != "":
		return quorate.PutFieldLatest([]byte(c.PutLatest))
	case c.Fields == nil:
		return quorate.DeleteField()
	}
	fields := map[string]quorate.Change{}
	for name, field := range c.Fields {
		fields[name] = field.build()
	}
	return quorate.Fields(fields)
}

func stateOf(typed quorate.Typed) any {
	switch {
	case len(typed.Values) > 0:
		return string(typed.Values[0])
	case len(typed.Elements) > 0:
		return typed.Elements
	case len(typed.Fields) == 0:
		return typed.Counter
	}
	fields := map[string]any{}
	for name, field := range typed.Fields {
		fields[name] = stateOf(field)
	}
	return fields
}

func valueOf(entry *quorate.Entry) any {
	if entry == nil {
		return nil
	}
	return string(entry.Value)
}

func merge(ctx context.Context, client *quorate.Client, c command, options []quorate.Option) (string, error) {
	if c.TTLMillis > 0 {
		options = append(options, quorate.TTL(time.Duration(c.TTLMillis)*time.Millisecond))
	}
	var union string
	_, err := client.ReadModifyWrite(ctx, c.Key, func(values [][]byte) (_ []byte, err error) {
		if c.Gate != "" {
			err, c.Gate = waitAt(c.Gate), ""
		}
		union = unionOf(append(values, []byte(c.Value)))
		return []byte(union), err
	}, options...)
	return union, err
}

// waitAt creates a file, and waits until the test removes it.
func waitAt(gate string) error {
	if err := os.WriteFile(gate, nil, 0o600); err != nil {
		return err
	}
	for _, err := os.Stat(gate); err == nil; _, err = os.Stat(gate) {
		time.Sleep(5 * time.Millisecond)
	}
	return nil
}

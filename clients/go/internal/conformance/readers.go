package main

import (
	"context"
	"encoding/hex"
	"errors"
	"iter"

	"quorate"
)

// read returns a key as the command's reader shows it.
func read(ctx context.Context, client *quorate.Client, c command) (quorate.Entry, error) {
	switch c.Reader {
	case "get":
		got, err := client.Get(ctx, c.Key)
		if err != nil {
			return quorate.Entry{}, err
		}
		return got.Entry, nil
	case "scan":
		return first(client.Scan(ctx, c.Key))
	case "list":
		listed, err := first(client.List(ctx, c.Key))
		return listed.Entry, err
	case "query":
		return first(client.Query(ctx, "by-key", quorate.Equal(c.Key)))
	case "transaction":
		done, err := client.Transact(ctx, quorate.Transaction{Then: []quorate.Operation{quorate.OpGet(c.Key)}})
		if err != nil {
			return quorate.Entry{}, err
		}
		return *done.Entries[0], nil
	case "condition":
		swapped, err := client.CompareAndSet(ctx, c.Key, quorate.Absent(), nil)
		if err != nil {
			return quorate.Entry{}, err
		}
		return *swapped.Current, nil
	case "watch", "previous":
		watch, err := client.Watch(ctx, c.Key, quorate.From(c.Revision), quorate.Previous())
		if err != nil {
			return quorate.Entry{}, err
		}
		defer watch.Close()
		event, err := watch.Next(ctx)
		if err == nil && c.Reader == "previous" {
			return *event.Previous, nil
		}
		return event.Entry, err
	}
	return quorate.Entry{}, errors.New("unknown reader " + c.Reader)
}

func first[T any](items iter.Seq2[T, error]) (none T, _ error) {
	for item, err := range items {
		return item, err
	}
	return none, errors.New("no result")
}

func shown(entry quorate.Entry) []any {
	var contents any = hex.EncodeToString(entry.Value)
	if typed := entry.Typed; typed.Counter != 0 || typed.Elements != nil || typed.Fields != nil {
		contents = stateOf(typed)
	}
	return []any{contents, entry.Siblings, entry.Revision, max(entry.ExpiresAt.Unix(), 0)}
}

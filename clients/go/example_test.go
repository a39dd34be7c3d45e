package quorate_test

import (
	"context"
	"fmt"
	"log"
	"strconv"

	"quorate"
)

func Example() {
	client, err := quorate.Connect(quorate.Options{}) // or Endpoints: …, CertsDir: …
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()
	ctx := context.Background()

	if _, err := client.Put(ctx, "fruit/apple", []byte("red")); err != nil {
		log.Fatal(err)
	}
	for entry, err := range client.Scan(ctx, "fruit/") {
		if err != nil {
			log.Fatal(err)
		}
		fmt.Printf("%s: %s\n", entry.Key, entry.Value)
	}

	// Each request can set a consistency level, or a ladder of fallbacks. The receipt has the level achieved.
	got, err := client.Get(ctx, "fruit/apple", quorate.Level("linearizable@2s > stale"))
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println(got.Found, string(got.Value), got.Receipt.Level)

	// A watch delivers each committed change exactly once and in order, even if nodes fail.
	watch, err := client.Watch(ctx, "fruit/")
	if err != nil {
		log.Fatal(err)
	}
	defer watch.Close()
	swapped, err := client.CompareAndSet(ctx, "fruit/apple", quorate.Revision(got.Revision), []byte("eaten"))
	if err != nil {
		log.Fatal(err)
	}
	for event, err := range watch.Events() {
		if err != nil {
			log.Fatal(err)
		}
		fmt.Println(string(event.Value), event.Revision == swapped.Revision)
		break
	}
	// Output:
	// fruit/apple: red
	// true red linearizable
	// eaten true
}

func ExampleClient_LiveConfig() {
	client, err := quorate.Connect(quorate.Options{})
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()
	ctx := context.Background()
	if _, err := client.Put(ctx, "shop/port", []byte("8080")); err != nil {
		log.Fatal(err)
	}

	config, err := client.LiveConfig(ctx, "shop", quorate.ConfigOptions{ // CacheDir keeps a last-known-good copy.
		OnChange: func(values *quorate.ConfigValues) error {
			_, err := strconv.Atoi(values.Get("port"))
			return err // An error rejects the version, and rolls its rollout back.
		},
	})
	if err != nil {
		log.Fatal(err)
	}
	defer config.Close()
	fmt.Println(config.Values().Get("port"))
	// Output: 8080
}

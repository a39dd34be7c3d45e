package quorate_test

import (
	"context"
	"fmt"
	"log"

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

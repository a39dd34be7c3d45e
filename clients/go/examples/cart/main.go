// Command cart is a shopping cart that stays writable in a partition. `cart USER [ITEM]` adds the item, if there is
// one, and prints the cart. QUORATE_ENDPOINTS names the cluster.
package main

import (
	"context"
	"encoding/json"
	"fmt"
	"log"
	"os"
	"slices"
	"strings"

	"quorate"
)

var level = quorate.Level("linearizable@500ms > eventual:one")

// union returns the given items and those of all versions of a cart, sorted.
func union(versions [][]byte, items ...string) ([]string, error) {
	for _, version := range versions {
		var more []string
		if err := json.Unmarshal(version, &more); err != nil {
			return nil, err
		}
		items = append(items, more...)
	}
	slices.Sort(items)
	return slices.Compact(items), nil
}

func add(ctx context.Context, client *quorate.Client, user, item string) (items []string, err error) {
	_, err = client.ReadModifyWrite(ctx, "cart/"+user, func(versions [][]byte) (_ []byte, err error) {
		if items, err = union(versions, item); err != nil {
			return nil, err
		}
		return json.Marshal(items)
	}, level)
	return items, err
}

func read(ctx context.Context, client *quorate.Client, user string) ([]string, error) {
	got, err := client.Get(ctx, "cart/"+user, level)
	if err != nil {
		return nil, err
	}
	return union(got.Values())
}

func main() {
	if len(os.Args) < 2 || len(os.Args) > 3 {
		log.Fatal("usage: cart USER [ITEM]")
	}
	client, err := quorate.Connect(quorate.Options{})
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()
	var items []string
	if len(os.Args) == 3 {
		items, err = add(context.Background(), client, os.Args[1], os.Args[2])
	} else {
		items, err = read(context.Background(), client, os.Args[1])
	}
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println(strings.Join(items, ","))
}

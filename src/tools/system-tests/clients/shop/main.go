// Command shop is the shop that faults.py describes, in Go.
package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log"
	"os"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"sloopdb/sloop"
)

var isClosed atomic.Bool

func main() {
	client, err := sloop.New(sloop.Config{Nodes: os.Args[1:]})
	if err != nil {
		log.Fatal(err)
	}
	var group sync.WaitGroup
	for shopper, key := range []string{"go:sales", "=go:orders"} {
		group.Go(func() { shop(context.Background(), client, shopper) })
		group.Go(func() { watch(context.Background(), client, key) })
		group.Go(func() { takeStock(context.Background(), client) })
	}
	_, _ = io.Copy(io.Discard, os.Stdin)
	isClosed.Store(true)
	group.Wait()
}

func now() float64 { return float64(time.Now().UnixMicro()) / 1e6 }

func errorOf[T any](_ T, err error) error { return err }

func report(what string, request func() error) {
	start, outcome := now(), "ok"
	if err := request(); err != nil {
		log.Print(what, " ", err)
		outcome = "failed"
		if errors.Is(err, sloop.ErrMayHaveWritten) {
			outcome = "unknown"
		}
	}
	fmt.Printf("%f %f %s %s\n", start, now(), outcome, what)
}

func shop(ctx context.Context, client *sloop.Client, shopper int) {
	sale := sloop.Patch{Add: map[string]int64{"n": 1}}
	for item := 0; !isClosed.Load(); item++ {
		cart := fmt.Sprintf("go:cart:%d:%d", shopper, item/20)
		set := sloop.Patch{Set: map[string]string{strconv.Itoa(item): "1"}}
		report(fmt.Sprintf("set %s %d", cart, item), func() error { return errorOf(client.Patch(ctx, cart, set)) })
		report("count go:sales", func() error { return errorOf(client.Patch(ctx, "go:sales", sale)) })
		report("add =go:orders", func() error { return errorOf(client.Add(ctx, "=go:orders", 1)) })
		time.Sleep(50 * time.Millisecond)
	}
}

func watch(ctx context.Context, client *sloop.Client, key string) {
	for !isClosed.Load() {
		report("read "+key, func() error { return errorOf(client.Get(ctx, key)) })
		time.Sleep(50 * time.Millisecond)
	}
}

func takeStock(ctx context.Context, client *sloop.Client) {
	for !isClosed.Load() {
		report("lock =stock", func() error {
			lock, err := client.Lock(ctx, "=stock", 5*time.Second)
			if err != nil {
				return err
			}
			start := now()
			time.Sleep(50 * time.Millisecond)
			if end := now(); lock.Held() {
				fmt.Printf("%f %f ok hold %d\n", start, end, lock.Token())
			}
			return lock.Release()
		})
	}
}

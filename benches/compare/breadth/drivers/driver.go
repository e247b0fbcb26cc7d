// Driver makes the calls that interfaces.py asks for with the Go client, and reports their results and CPU time.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log"
	"maps"
	"os"
	"strconv"
	"syscall"

	"sloopdb/sloop"
)

// A request calls a method once for each list of arguments.
type request struct {
	Method string     `json:"method"`
	Calls  [][]string `json:"calls"`
}

type response struct {
	Results      []any `json:"results"`
	Microseconds int64 `json:"microseconds"`
}

func values(entries []sloop.Entry) map[string]string {
	byKey := make(map[string]string, len(entries))
	for _, entry := range entries {
		byKey[entry.Key] = string(entry.Value)
	}
	return byKey
}

func call(ctx context.Context, client *sloop.Client, method string, args []string) (result any, err error) {
	key := args[0]
	switch method {
	case "put":
		_, err = client.Put(ctx, key, []byte(args[1]))
	case "get":
		entry, err := client.Get(ctx, key)
		return string(entry.Value), err
	case "delete":
		_, err = client.Delete(ctx, key)
	case "patch":
		_, err = client.Patch(ctx, key, sloop.Patch{Set: map[string]string{args[1]: args[2]}})
	case "count":
		_, err = client.Patch(ctx, key, sloop.Patch{Add: map[string]int64{args[1]: 1}})
	case "take":
		patch := sloop.Patch{If: sloop.All(sloop.AtLeast(args[1], 1)), Add: map[string]int64{args[1]: -1}}
		_, err = client.Patch(ctx, key, patch)
	case "get_fields":
		entry, err := client.Get(ctx, key)
		return entry.Fields, err
	case "add":
		_, err = client.Add(ctx, key, 1)
	case "swap":
		var entry sloop.Entry
		if entry, err = client.Get(ctx, key); err == nil {
			_, err = client.Put(ctx, key, []byte(args[1]), sloop.IfRevision(entry.Revision))
		}
	case "get_many":
		entries, err := client.GetMany(ctx, args)
		return values(entries), err
	case "list_keys":
		keys := []string{}
		for listed, err := range client.List(ctx, key) {
			if err != nil {
				return nil, err
			}
			keys = append(keys, listed)
		}
		return keys, nil
	case "last":
		limit, err := strconv.Atoi(args[1])
		if err != nil {
			return nil, err
		}
		var found []string
		for entry, err := range client.Entries(ctx, sloop.Range{Prefix: key, Reverse: true, Limit: limit}) {
			if err != nil {
				return nil, err
			}
			found = append(found, string(entry.Value))
		}
		return found, nil
	case "changes":
		changed := map[string]string{}
		for page, err := range client.Changes(ctx, sloop.Feed{Prefix: key, Cursor: args[1], UntilCaughtUp: true}) {
			if err != nil {
				return nil, err
			}
			maps.Copy(changed, values(page.Entries))
		}
		return changed, nil
	default:
		err = fmt.Errorf("unknown method %q", method)
	}
	return nil, err
}

func cpuMicroseconds() int64 {
	var usage syscall.Rusage
	if err := syscall.Getrusage(syscall.RUSAGE_SELF, &usage); err != nil {
		log.Fatal(err)
	}
	return (usage.Utime.Nano() + usage.Stime.Nano()) / 1000
}

func main() {
	client, err := sloop.New(sloop.Config{Nodes: os.Args[1:]})
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()
	input, output := json.NewDecoder(os.Stdin), json.NewEncoder(os.Stdout)
	for {
		var next request
		if err := input.Decode(&next); errors.Is(err, io.EOF) {
			return
		} else if err != nil {
			log.Fatal(err)
		}
		results := make([]any, len(next.Calls))
		before := cpuMicroseconds()
		for i, args := range next.Calls {
			if results[i], err = call(context.Background(), client, next.Method, args); err != nil {
				log.Fatal(err)
			}
		}
		if err := output.Encode(response{results, cpuMicroseconds() - before}); err != nil {
			log.Fatal(err)
		}
	}
}

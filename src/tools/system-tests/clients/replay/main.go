// Command replay makes the calls that scenarios.py asks for, and prints their results.
package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"strings"
	"time"

	"sloopdb/sloop"
)

func main() {
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		parts := strings.Split(lines.Text(), ";")
		timeout, err := time.ParseDuration(parts[1] + "ms")
		if err != nil {
			log.Fatal(err)
		}
		client, err := sloop.New(sloop.Config{Nodes: parts[:1], Timeout: timeout})
		if err != nil {
			log.Fatal(err)
		}
		var results []string
		for _, text := range parts[2:] {
			words := append(strings.Fields(text), "")
			results = append(results, describe(call(client, words[0], words[1], words[2])))
		}
		client.Close()
		fmt.Println(strings.Join(results, ";"))
	}
}

func call(client *sloop.Client, method, key, option string) (err error) {
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	if option == "abort" {
		time.AfterFunc(time.Second, cancel)
	}
	options := map[string][]sloop.WriteOption{
		"strict": {sloop.Strict()}, "quorum": {sloop.Quorum(2)}, "retry": {sloop.Retry("earlier")},
	}[option]
	switch method {
	case "get":
		_, err = client.Get(ctx, key)
	case "get-many":
		_, err = client.GetMany(ctx, []string{key})
	case "changes":
		for _, err = range client.Changes(ctx, sloop.Feed{Prefix: key}) {
			break
		}
	case "put":
		_, err = client.Put(ctx, key, []byte("value"), options...)
	case "count":
		_, err = client.Patch(ctx, key, sloop.Patch{Add: map[string]int64{"n": 1}}, options...)
	case "add":
		_, err = client.Add(ctx, key, 1, options...)
	default:
		log.Fatalf("unknown method %q", method)
	}
	return err
}

func describe(err error) string {
	if err == nil {
		return "ok"
	}
	failure, ok := errors.AsType[*sloop.Error](err)
	if !ok {
		log.Fatal(err)
	}
	result := "rejected"
	for kind, name := range map[error]string{
		sloop.ErrUnavailable: "unavailable", sloop.ErrPreconditionFailed: "precondition",
		sloop.ErrCursorExpired: "cursor-expired", context.Canceled: "aborted",
	} {
		if errors.Is(err, kind) {
			result = name
		}
	}
	if errors.Is(err, sloop.ErrMayHaveWritten) {
		result += " unknown"
		if failure.OperationID == "" {
			result += " no-id"
		}
	}
	return result
}

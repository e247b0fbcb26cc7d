// Command porcupine checks the calls in a sloop history (docs/reference/history-format.md) for linearizability, key by
// key, with Porcupine. It shares no code with sloop, and its model knows nothing about revisions or TTLs.
//
//	porcupine [-control] [-timeout 1m] HISTORY
//
// It exits with 0 only if the history has Redis keys and other keys that start with "=", and all of them are
// linearizable. With -control, it must also have ordinary keys, and at least one of them must not be linearizable.
package main

import (
	"flag"
	"fmt"
	"log"
	"os"
	"strings"
	"time"

	"github.com/anishathalye/porcupine"
)

type keyKind string

const (
	redisKeys        keyKind = "Redis keys"
	linearizableKeys keyKind = "linearizable keys"
	ordinaryKeys     keyKind = "ordinary keys"
)

func kindOf(key string) keyKind {
	switch {
	case strings.HasPrefix(key, "=db0/"):
		return redisKeys
	case strings.HasPrefix(key, "="):
		return linearizableKeys
	}
	return ordinaryKeys
}

// A summary counts the operations on one kind of key, and lists the keys by result.
type summary struct {
	operations, unknown int
	keys                map[porcupine.CheckResult][]string
}

func check(history map[string][]porcupine.Operation, keys keyKind, timeout time.Duration) summary {
	s := summary{keys: map[porcupine.CheckResult][]string{}}
	for key, operations := range history {
		if kindOf(key) != keys {
			continue
		}
		for _, operation := range operations {
			s.operations++
			if operation.Return == never {
				s.unknown++
			}
		}
		result := porcupine.CheckOperationsTimeout(model, operations, timeout)
		s.keys[result] = append(s.keys[result], key)
	}
	return s
}

func (s summary) String() string {
	return fmt.Sprintf("%d operations, %d with an unknown outcome; %d keys linearizable, %d not, %d timed out",
		s.operations, s.unknown, len(s.keys[porcupine.Ok]), len(s.keys[porcupine.Illegal]),
		len(s.keys[porcupine.Unknown]))
}

// failure explains why the keys have not been shown to be linearizable, or returns nil if they have.
func (s summary) failure() error {
	switch {
	case len(s.keys[porcupine.Illegal]) > 0:
		return fmt.Errorf("not linearizable: %s", strings.Join(s.keys[porcupine.Illegal], " "))
	case len(s.keys[porcupine.Unknown]) > 0:
		return fmt.Errorf("no result, raise -timeout: %s", strings.Join(s.keys[porcupine.Unknown], " "))
	case s.operations == s.unknown:
		return fmt.Errorf("no operation got a reply")
	}
	return nil
}

func main() {
	log.SetFlags(0)
	log.SetPrefix("porcupine: ")
	control := flag.Bool("control", false, "fail unless some ordinary key is not linearizable")
	timeout := flag.Duration("timeout", time.Minute, "maximum time for each key")
	flag.Parse()
	if flag.NArg() != 1 {
		log.Fatal("usage: porcupine [-control] [-timeout 1m] HISTORY")
	}
	file, err := os.Open(flag.Arg(0))
	if err != nil {
		log.Fatal(err)
	}
	history, err := readHistory(file)
	if err != nil {
		log.Fatalf("%s: %v", flag.Arg(0), err)
	}

	for _, keys := range []keyKind{redisKeys, linearizableKeys} {
		s := check(history, keys, *timeout)
		fmt.Printf("%s: %v\n", keys, s)
		if err := s.failure(); err != nil {
			log.Fatalf("%s: %v", keys, err)
		}
	}
	if *control {
		// Refuting a key can take much longer than confirming one, and a single refuted key is enough.
		ordinary := check(history, ordinaryKeys, *timeout/20)
		fmt.Printf("%s: %v\n", ordinaryKeys, ordinary)
		if len(ordinary.keys[porcupine.Illegal]) == 0 {
			log.Fatal("the control has failed: no ordinary key was rejected, so the run may be too gentle")
		}
	}
}

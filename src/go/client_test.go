// These tests use the nodes that src/tools/system-tests/clients/run.py starts.
package sloop_test

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"iter"
	"maps"
	"math"
	"net/http"
	"net/http/httptest"
	"os"
	"reflect"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"sloopdb/sloop"
)

func setting(t *testing.T, name string) string {
	t.Helper()
	value := os.Getenv(name)
	if value == "" {
		t.Fatalf("%s is not set: run src/tools/system-tests/clients/run.py", name)
	}
	return value
}

// setUp returns a client and a new key. The timeout only matters if a test fails.
func setUp(t *testing.T) (context.Context, *sloop.Client, string) {
	client := must(sloop.New(sloop.Config{Nodes: []string{setting(t, "SLOOP_TEST_NODES")}, Timeout: time.Minute}))
	t.Cleanup(func() { client.Close() })
	return t.Context(), client, "{" + rand.Text() + "}"
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func errorOf[T any](_ T, err error) error { return err }

func equal[T any](t *testing.T, got, want T) {
	t.Helper()
	if !reflect.DeepEqual(got, want) {
		t.Fatalf("got %#v, want %#v", got, want)
	}
}

// rejected checks that a call has failed without writing anything.
func rejected(t *testing.T, err, want error) {
	t.Helper()
	if !errors.Is(err, want) || errors.Is(err, sloop.ErrMayHaveWritten) {
		t.Fatalf("got %v, want %v", err, want)
	}
}

func details(err error) *sloop.Error {
	failure, _ := errors.AsType[*sloop.Error](err)
	return failure
}

func collect[T any](items iter.Seq2[T, error]) []T {
	collected := []T{}
	for item, err := range items {
		collected = append(collected, must(item, err))
	}
	return collected
}

func TestKeysAndValuesCanBeAnyBytes(t *testing.T) {
	ctx, client, prefix := setUp(t)
	keys := []string{prefix + "/../a b+c?d#e%20", prefix + "é😀", prefix + "\xff\x80"}
	values := [][]byte{[]byte(`{"valueBase64": ""}`), {}, {0, 255}}
	for i, key := range keys {
		must(client.Put(ctx, key, values[i]))
	}
	equal(t, collect(client.List(ctx, prefix)), keys)
	equal(t, collect(client.List(ctx, prefix+"/../a b+")), keys[:1])
	for i, entry := range must(client.GetMany(ctx, keys)) {
		equal(t, entry.Value, values[i])
	}
	must(client.Delete(ctx, keys[2]))
	equal(t, must(client.Get(ctx, keys[2])).Found, false)
}

func TestContextMergesSiblings(t *testing.T) {
	ctx, client, key := setUp(t)
	empty := must(client.Get(ctx, key))
	must(client.Put(ctx, key, []byte("a"), sloop.Replacing(empty.Context)))
	written := must(client.Put(ctx, key, []byte("b"), sloop.Replacing(empty.Context)))
	entry := must(client.Get(ctx, key, sloop.After(written.Context)))
	equal(t, len(entry.Siblings), 2)
	at := time.UnixMilli(time.Now().Add(time.Hour).UnixMilli())
	must(client.Put(ctx, key, []byte("ab"), sloop.Replacing(entry.Context), sloop.ExpiresAt(at), sloop.Quorum(3)))
	merged := must(client.Get(ctx, key, sloop.Quorum(1), sloop.Staleness(time.Hour)))
	equal(t, []any{string(merged.Value), len(merged.Siblings), merged.ExpiresAt}, []any{"ab", 1, at})
}

func TestFieldsKeepBytesAndAll64Bits(t *testing.T) {
	ctx, client, key := setUp(t)
	patch := sloop.Patch{Set: map[string]string{"bytes": "\xff", "gone": ""}, Add: map[string]int64{"n": math.MaxInt64}}
	must(client.Patch(ctx, key, patch, sloop.TTL(time.Hour)))
	equal(t, must(client.Get(ctx, key)).ExpiresAt.IsZero(), false)
	patch = sloop.Patch{Remove: []string{"gone"}, Add: map[string]int64{"n": -1}}
	must(client.Patch(ctx, key, patch, sloop.TTL(sloop.Forever)))
	entry := must(client.Get(ctx, key))
	equal(t, entry.Fields, map[string]string{"bytes": "\xff"})
	equal(t, entry.Counters, map[string]int64{"n": math.MaxInt64 - 1})
	equal(t, entry.Value == nil && entry.ExpiresAt.IsZero(), true)

	patch = sloop.Patch{Set: map[string]string{"\xff": "a"}, Add: map[string]int64{"n": 2}}
	must(client.Patch(ctx, "="+key, patch, sloop.IfAbsent()))
	hash := must(client.Get(ctx, "="+key))
	equal(t, hash.Fields, map[string]string{"\xff": "a", "n": "2"})
	equal(t, hash.Value, nil)
}

func TestAddWithOneIDCountsOnce(t *testing.T) {
	ctx, client, key := setUp(t)
	patch := sloop.Patch{Add: map[string]int64{"a": 1, "b": 1, "c": 1}}
	var group sync.WaitGroup
	for range 3 {
		group.Go(func() { must(client.Patch(ctx, key, patch, sloop.OperationID("event 1"))) })
	}
	group.Wait()
	equal(t, must(client.Patch(ctx, key, patch, sloop.Retry("event 1"))).Deduplicated, true)
	equal(t, must(client.Get(ctx, key)).Counters, patch.Add)
}

func TestConditionsAndEdits(t *testing.T) {
	ctx, client, key := setUp(t)
	key = "=" + key
	equal(t, must(client.Touch(ctx, key, time.Minute)), false)
	rejected(t, errorOf(client.Put(ctx, key, nil, sloop.IfPresent())), sloop.ErrPreconditionFailed)
	revision := must(client.Put(ctx, key, []byte("-1"), sloop.IfAbsent())).Revision
	equal(t, details(errorOf(client.Delete(ctx, key, sloop.IfRevision(revision+1)))).Revision, revision)
	equal(t, must(client.Add(ctx, key, math.MaxInt64)), math.MaxInt64-1)
	equal(t, details(errorOf(client.Add(ctx, key, 2))).Status, 409)
	equal(t, must(client.Touch(ctx, key, time.Minute)), true)
	entry := must(client.Get(ctx, key))
	equal(t, entry.ExpiresAt.IsZero(), false)
	must(client.Delete(ctx, key, sloop.IfRevision(entry.Revision)))
}

func TestRanges(t *testing.T) {
	ctx, client, tag := setUp(t)
	for _, prefix := range []string{tag, "=" + tag} {
		a, b, c, d := prefix+"a +&", prefix+"b", prefix+"c", prefix+"\xff"
		for _, key := range []string{a, b, c, d} {
			must(client.Patch(ctx, key, sloop.Patch{Set: map[string]string{"key": key}}))
		}
		for keys, want := range map[sloop.Range][]string{
			{Prefix: prefix, Start: a, End: c}:                {a, b},
			{Prefix: prefix, Start: b, End: d, Reverse: true}: {c, b},
			{Prefix: prefix, Reverse: true, Limit: 3}:         {d, c, b},
			{Prefix: prefix, Start: c, End: b}:                {},
		} {
			equal(t, collect(client.Keys(ctx, keys)), want)
			equal(t, collect(client.Entries(ctx, keys)), must(client.GetMany(ctx, want)))
		}
	}
	for keys, want := range map[sloop.Range]string{{Prefix: "order:", Reverse: true}: "tag", {Limit: -1}: "0 or more"} {
		next, stop := iter.Pull2(client.Entries(ctx, keys))
		_, err, _ := next()
		stop()
		equal(t, strings.Contains(fmt.Sprint(err), want), true)
	}
}

func TestOperatorsCompareNumbersAndBytes(t *testing.T) {
	ctx, client, key := setUp(t)
	key = "=" + key
	fields := map[string]string{"n": "10", "max": fmt.Sprint(int64(math.MaxInt64)), "\xff": "\xfe"}
	must(client.Patch(ctx, key, sloop.Patch{Set: fields}))
	for i, test := range []struct {
		field        string
		holds, fails sloop.Test
	}{
		{"n", sloop.Equal("n", 10), sloop.Equal("n", "010")},
		{"n", sloop.AtMost("n", 10), sloop.LessThan("n", 10)},
		{"n", sloop.AtLeast("n", 10), sloop.GreaterThan("n", 10)},
		{"n", sloop.LessThan("n", "9"), sloop.AtLeast("n", "9")},
		{"max", sloop.GreaterThan("max", int64(math.MaxInt64-1)), sloop.AtMost("max", int64(math.MaxInt64-1))},
		{"\xff", sloop.Exists("\xff"), sloop.NotEqual("\xff", "\xfe")},
		{"missing", sloop.Missing("missing"), sloop.AtMost("missing", 0)},
	} {
		patch := sloop.Patch{If: sloop.All(test.fails), Add: map[string]int64{"applied": 1}}
		err := errorOf(client.Patch(ctx, key, patch))
		rejected(t, err, sloop.ErrPreconditionFailed)
		named := maps.Clone(fields)
		maps.DeleteFunc(named, func(name, _ string) bool { return name != test.field })
		equal(t, details(err).Fields, named)
		patch.If = patch.If.Or(test.holds)
		equal(t, must(client.Patch(ctx, key, patch)).Counts, map[string]int64{"applied": int64(i + 1)})
	}
	both := sloop.Patch{If: sloop.All(sloop.AtLeast("n", 0), sloop.AtMost("n", 9)), Replace: true}
	rejected(t, errorOf(client.Patch(ctx, key, both)), sloop.ErrPreconditionFailed)
	equal(t, details(errorOf(client.Patch(ctx, key, sloop.Patch{If: sloop.All(), Replace: true}))).Status, 400)
	equal(t, details(errorOf(client.Put(ctx, key, nil, sloop.IfAbsent()))).Fields, nil)
}

func TestRepeatedReplaceGetsTheSameCounts(t *testing.T) {
	ctx, client, key := setUp(t)
	key = "=" + key
	must(client.Patch(ctx, key, sloop.Patch{Set: map[string]string{"old": ""}}))
	patch := sloop.Patch{
		If:  sloop.All(sloop.Exists("old"), sloop.Equal("old", ""), sloop.Missing("a"), sloop.Missing("b")),
		Add: map[string]int64{"\xff": math.MinInt64}, Replace: true,
	}
	equal(t, must(client.Patch(ctx, key, patch, sloop.OperationID("sale 1"))).Counts, patch.Add)
	equal(t, must(client.Patch(ctx, key, patch, sloop.Retry("sale 1"))).Counts, patch.Add)
	equal(t, slices.Collect(maps.Keys(must(client.Get(ctx, key)).Fields)), []string{"\xff"})
	equal(t, must(client.Patch(ctx, key, sloop.Patch{Replace: true})).Revision, 0)
}

func TestMoreCallsThanConnections(t *testing.T) {
	ctx, client, key := setUp(t)
	var group sync.WaitGroup
	for range 200 {
		group.Go(func() { must(client.Add(ctx, "="+key, 1)) })
	}
	group.Wait()
	equal(t, string(must(client.Get(ctx, "="+key)).Value), "200")
}

func TestListingsAndFeedHaveSeveralPages(t *testing.T) {
	ctx, client, prefix := setUp(t)
	var keys []string
	var group sync.WaitGroup
	for i := range 1010 {
		key := fmt.Sprint(prefix, 1000+i)
		keys = append(keys, key)
		group.Go(func() { must(client.Put(ctx, key, []byte(key))) })
	}
	group.Wait()
	equal(t, collect(client.List(ctx, prefix)), keys)
	newest := collect(client.Entries(ctx, sloop.Range{Prefix: prefix, Reverse: true, Limit: 1005}))
	equal(t, len(newest), 1005)
	for i, entry := range newest {
		equal(t, string(entry.Value), keys[len(keys)-1-i])
	}

	values, cursor := map[string]bool{}, ""
	for page, err := range client.Changes(ctx, sloop.Feed{Prefix: prefix, UntilCaughtUp: true}) {
		for _, entry := range must(page, err).Entries {
			values[string(entry.Value)] = true
		}
		cursor = page.Cursor
	}
	equal(t, slices.Sorted(maps.Keys(values)), keys)
	must(client.Delete(ctx, keys[0]))
	isDeleted := func(entry sloop.Entry) bool { return entry.Key == keys[0] && !entry.Found }
	for page, err := range client.Changes(ctx, sloop.Feed{Prefix: prefix, Cursor: cursor}) {
		if slices.ContainsFunc(must(page, err).Entries, isDeleted) {
			break
		}
	}
}

// The tests of locks mostly wait. Being parallel, they start after the others, whose load could delay a renewal.
func TestLockIsRenewedAndPassesToWaiter(t *testing.T) {
	t.Parallel()
	ctx, client, key := setUp(t)
	key = "=" + key
	first := must(client.Lock(ctx, key, 10*time.Second))
	rejected(t, errorOf(client.TryLock(ctx, key, time.Minute)), sloop.ErrLocked)
	short, cancel := context.WithTimeout(ctx, 100*time.Millisecond)
	defer cancel()
	_, err := client.Lock(short, key, time.Minute)
	rejected(t, err, context.DeadlineExceeded)
	equal(t, strings.Contains(err.Error(), "may have been stored"), false)
	waiter := make(chan *sloop.Lock)
	go func() { waiter <- must(client.Lock(ctx, key, time.Minute)) }()
	for must(client.Get(ctx, key)).Revision == first.Token() {
		time.Sleep(50 * time.Millisecond)
	}
	equal(t, first.Held(), true)
	equal(t, first.Release(), nil)
	equal(t, first.Held(), false)
	second := <-waiter
	equal(t, second.Token() > first.Token(), true)
	equal(t, second.Release(), nil)
	equal(t, must(client.Get(ctx, key)).Found, false)
}

func TestHolderLearnsOfLoss(t *testing.T) {
	t.Parallel()
	ctx, client, key := setUp(t)
	key = "=" + key
	lock := must(client.Lock(ctx, key, 10*time.Second))
	must(client.Put(ctx, key, []byte("another holder")))
	<-lock.Context().Done()
	rejected(t, context.Cause(lock.Context()), sloop.ErrLockLost)
	rejected(t, lock.Release(), sloop.ErrLockLost)
	equal(t, string(must(client.Get(ctx, key)).Value), "another holder")
}

func TestEndedCallsWriteNothing(t *testing.T) {
	ctx, client, key := setUp(t)
	cancelled, cancel := context.WithCancel(ctx)
	cancel()
	rejected(t, errorOf(client.Put(cancelled, key, nil)), context.Canceled)
	equal(t, must(client.Get(ctx, key)).Found, false)
	client.Close()
	rejected(t, errorOf(client.Put(ctx, key, nil)), sloop.ErrClosed)
}

func TestTokensAndCertificatesAreChecked(t *testing.T) {
	address, directory := setting(t, "SLOOP_TEST_SECURE_NODE"), setting(t, "SLOOP_TEST_SECRETS")
	put := func(config sloop.Config) error {
		client := must(sloop.New(config))
		defer client.Close()
		return errorOf(client.Put(t.Context(), "other", nil))
	}
	config := sloop.Config{Nodes: []string{address}, CAFile: directory + "/tls/ca.pem"}
	equal(t, details(put(config)).Status, 401)
	config.Token = string(must(os.ReadFile(directory + "/shop.token")))
	equal(t, details(put(config)).Status, 403)
	untrusted := sloop.Config{Nodes: []string{"https://" + address}, Timeout: 300 * time.Millisecond}
	rejected(t, put(untrusted), sloop.ErrUnavailable)
}

func TestAddressOfAnotherServerIsNamed(t *testing.T) {
	server := httptest.NewServer(http.NotFoundHandler())
	defer server.Close()
	address := server.Listener.Addr().String()
	client := must(sloop.New(sloop.Config{Nodes: []string{address}, Timeout: time.Minute}))
	defer client.Close()
	equal(t, errorOf(client.Get(t.Context(), "k")).Error(), "sloop: "+address+": unexpected response with status 404")
}

func TestInvalidArgumentsAreRejected(t *testing.T) {
	ctx, client, key := setUp(t)
	for _, address := range []string{"", "host:port", "host:65536", "ftp://host", "host/path", "user@host"} {
		equal(t, errorOf(sloop.New(sloop.Config{Nodes: []string{address}})) != nil, true)
	}
	for _, err := range []error{
		errorOf(client.Get(ctx, "")),
		errorOf(client.Put(ctx, strings.Repeat("k", 1041), nil)),
		errorOf(client.Put(ctx, key, nil, sloop.Retry(""))),
		errorOf(client.Put(ctx, key, nil, sloop.Replacing(""))),
		errorOf(client.Patch(ctx, key, sloop.Patch{Remove: []string{"\xff"}})),
		errorOf(client.Patch(ctx, "="+key, sloop.Patch{If: sloop.All(sloop.NotEqual("a", 1), sloop.NotEqual("a", 2))})),
		errorOf(client.Lock(ctx, key, time.Minute)),
	} {
		if err == nil || details(err) != nil {
			t.Errorf("got %v, want an error without a request", err)
		}
	}
}

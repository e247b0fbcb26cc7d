// These tests use the nodes that src/tools/system-tests/clients/run.py starts.
package sloop_test

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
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

func list(ctx context.Context, client *sloop.Client, prefix string) (keys []string) {
	for key, err := range client.List(ctx, prefix) {
		keys = append(keys, must(key, err))
	}
	return keys
}

func TestKeysAndValuesCanBeAnyBytes(t *testing.T) {
	ctx, client, prefix := setUp(t)
	keys := []string{prefix + "/../a b+c?d#e%20", prefix + "é😀", prefix + "\xff\x80"}
	values := [][]byte{[]byte(`{"valueBase64": ""}`), {}, {0, 255}}
	for i, key := range keys {
		must(client.Put(ctx, key, values[i]))
	}
	equal(t, list(ctx, client, prefix), keys)
	equal(t, list(ctx, client, prefix+"/../a b+"), keys[:1])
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
	equal(t, list(ctx, client, prefix), keys)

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
		errorOf(client.Lock(ctx, key, time.Minute)),
	} {
		if err == nil || details(err) != nil {
			t.Errorf("got %v, want an error without a request", err)
		}
	}
}

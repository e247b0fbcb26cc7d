package sloop

import (
	"fmt"
	"net/http"
	"net/url"
	"strconv"
	"time"
)

// request is an HTTP request (docs/clients/http.md), without the parameters that differ between its attempts.
type request struct {
	method, path string
	query        url.Values
	header       http.Header
	body         []byte
	timeout      time.Duration
	// How long the node may work beyond the deadline of an attempt.
	extraTime time.Duration
	// Whether the request belongs to a lock, and so must not queue behind others.
	isUrgent bool

	// The key of a write. It is empty for a read.
	writtenKey string
	isRetry    bool
	isStrict   bool
	// Whether it is a patch that adds to an ordinary key, and so must never run twice.
	adds bool
	// The writer that the caller has reserved, if any.
	writer *int
}

func newRead(method, path string, options []ReadOption) *request {
	r := &request{method: method, path: path, query: url.Values{}, header: http.Header{}}
	for _, option := range options {
		option.applyToRead(r)
	}
	return r
}

func newWrite(method, key string, body []byte, options []WriteOption) *request {
	r := newRead(method, keyPath(key), nil)
	r.writtenKey = key
	r.body = body
	for _, option := range options {
		option.applyToWrite(r)
	}
	return r
}

func keyPath(key string) string { return "/kv/" + url.PathEscape(key) }

// ReadOption is an option of a read.
type ReadOption interface{ applyToRead(*request) }

// WriteOption is an option of a write. The node rejects one that does not suit the operation or the kind of key.
type WriteOption interface{ applyToWrite(*request) }

// Option is an option of both reads and writes.
type Option interface {
	ReadOption
	WriteOption
}

type option func(*request)

func (o option) applyToRead(r *request)  { o(r) }
func (o option) applyToWrite(r *request) { o(r) }

func header(name, value string) option {
	return func(r *request) { r.header.Set(name, value) }
}

func quorum(value string) option {
	return func(r *request) {
		if r.writtenKey == "" {
			r.query.Set("r", value)
		} else {
			r.query.Set("w", value)
		}
	}
}

// Timeout replaces [Config.Timeout] for one call.
func Timeout(timeout time.Duration) Option {
	return option(func(r *request) { r.timeout = timeout })
}

// Quorum sets the number of nodes to wait for, in place of the cluster's R or W.
func Quorum(nodes int) Option { return quorum(strconv.Itoa(nodes)) }

// LocalQuorum waits only for replicas in the region of the node.
func LocalQuorum() Option { return quorum("local") }

// Staleness lets a get settle for fewer replicas if their data is at most this old.
func Staleness(limit time.Duration) ReadOption {
	return option(func(r *request) { r.query.Set("stale_ms", milliseconds(limit)) })
}

// After makes a get include all writes that an earlier read or write has seen.
func After(seen CausalContext) ReadOption { return header("X-Sloop-Context", string(seen)) }

// Replacing makes a write replace exactly what a read has seen. Other values remain as siblings.
func Replacing(seen CausalContext) WriteOption { return header("X-Sloop-Context", string(seen)) }

// Strict makes a write fail rather than count fallback nodes towards its quorum.
func Strict() WriteOption { return option(func(r *request) { r.isStrict = true }) }

// Forever is a time to live that removes the expiry in a patch or a touch.
const Forever time.Duration = 1<<63 - 1

// TTL sets the time to live of a put's value, of all fields of a patched key, or of the key that an add creates.
func TTL(ttl time.Duration) WriteOption { return header("X-Sloop-Ttl", formatTTL(ttl)) }

// ExpiresAt is like [TTL], with a point in time.
func ExpiresAt(at time.Time) WriteOption {
	return header("X-Sloop-Expires-At", strconv.FormatInt(at.UnixMilli(), 10))
}

// IfAbsent writes a linearizable key only if it has no value.
func IfAbsent() WriteOption { return header("If-None-Match", "*") }

// IfPresent writes a linearizable key only if it has a value.
func IfPresent() WriteOption { return header("If-Match", "*") }

// IfRevision writes a linearizable key only if it has this revision. 0 stands for no value.
func IfRevision(revision uint64) WriteOption {
	return header("If-Match", fmt.Sprintf(`"%d"`, revision))
}

// OperationID identifies a write, so that a repeat within 10 minutes is recognised. The default is a new ID.
func OperationID(id string) WriteOption {
	return option(func(r *request) { r.header.Set(operationHeader, id) })
}

// Retry repeats a write that may have been stored. Pass it the [Error.OperationID] of that call.
func Retry(id string) WriteOption {
	return option(func(r *request) {
		r.header.Set(operationHeader, id)
		r.isRetry = true
	})
}

func formatTTL(ttl time.Duration) string {
	if ttl == Forever {
		return "never"
	}
	return strconv.FormatInt(int64(ttl), 10) + "ns"
}

func milliseconds(d time.Duration) string { return strconv.FormatInt(d.Milliseconds(), 10) }

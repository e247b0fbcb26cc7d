package sloop

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

const (
	defaultPort = "7601"
	// How long a health check may take, and for how long its result is reused.
	checkTimeout  = 400 * time.Millisecond
	checkLifetime = 100 * time.Millisecond
	// How many bytes are allocated for a response before they arrive.
	maxPreallocation = 16 << 20
)

// node is what the client knows about one address.
type node struct {
	url *url.URL
	// An http.Client would follow redirects, and turn a write into a GET.
	connections *http.Transport
	// Whether the last request or health check has failed.
	isSuspect atomic.Bool
	// How far the node's clock is ahead of ours, to within a second.
	clockLead atomic.Pointer[time.Duration]

	mutex sync.Mutex
	// When the last health check ended, and a function that waits for the result of the latest one.
	checkedAt  time.Time
	isChecking bool
	result     func() bool
}

type response struct {
	status     int
	body       []byte
	retryAfter string
}

func newNode(address string, connections *http.Transport) (*node, error) {
	hasTLS := connections.TLSClientConfig != nil
	hasScheme := strings.Contains(address, "://")
	text := address
	if !hasScheme && hasTLS {
		text = "https://" + address
	} else if !hasScheme {
		text = "http://" + address
	}
	u, err := url.Parse(strings.TrimSuffix(text, "/"))
	if err != nil || (u.Scheme != "http" && u.Scheme != "https") || u.Hostname() == "" || !isPort(u.Port()) ||
		*u != (url.URL{Scheme: u.Scheme, Host: u.Host}) {
		return nil, fmt.Errorf("sloop: %q is not an address such as host:7601 or https://host:7601", address)
	}
	if hasTLS && u.Scheme == "http" {
		return nil, fmt.Errorf("sloop: %s is not encrypted: use https://, or omit the TLS settings", address)
	}
	if !hasScheme && u.Port() == "" {
		u.Host = net.JoinHostPort(u.Hostname(), defaultPort)
	}
	return &node{url: u, connections: connections}, nil
}

// isPort reports whether the port of a URL is absent or in range.
func isPort(text string) bool {
	_, err := strconv.ParseUint(text, 10, 16)
	return text == "" || err == nil
}

// exchange sends one request. Ending its context closes the connection, which tells the node to drop a write if it
// still can.
func (n *node) exchange(
	ctx context.Context, method, path string, header http.Header, body io.Reader,
) (response, error) {
	message, err := http.NewRequestWithContext(ctx, method, n.url.String()+path, body)
	if err != nil {
		return response{}, err
	}
	message.Header = header
	reply, err := n.connections.RoundTrip(message)
	if err != nil {
		return response{}, err
	}
	defer reply.Body.Close()
	if date, err := http.ParseTime(reply.Header.Get("Date")); err == nil {
		n.clockLead.Store(new(time.Until(date) + time.Second/2))
	}
	var content bytes.Buffer
	content.Grow(int(min(max(reply.ContentLength, 0), maxPreallocation)) + bytes.MinRead)
	_, err = content.ReadFrom(reply.Body)
	return response{reply.StatusCode, content.Bytes(), reply.Header.Get("Retry-After")}, err
}

// check starts a health check, unless one is running or is younger than maxAge. It returns a function that waits for
// the result: whether the node is ready and not slow.
func (n *node) check(maxAge time.Duration) func() bool {
	n.mutex.Lock()
	defer n.mutex.Unlock()
	if !n.isChecking && time.Since(n.checkedAt) > maxAge {
		n.isChecking = true
		n.result = sync.OnceValue(n.runCheck)
		go n.result()
	}
	return n.result
}

func (n *node) runCheck() bool {
	ctx, cancel := context.WithTimeout(context.Background(), checkTimeout)
	defer cancel()
	reply, err := n.exchange(ctx, http.MethodGet, "/health/fast", http.Header{}, nil)
	isHealthy := err == nil && reply.status == http.StatusOK
	n.isSuspect.Store(!isHealthy)
	n.mutex.Lock()
	defer n.mutex.Unlock()
	n.checkedAt = time.Now()
	n.isChecking = false
	return isHealthy
}

package sloop

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net/http/httptrace"
	"regexp"
	"slices"
	"sync/atomic"
	"time"
)

const (
	// Further requests queue in the client, because each one takes a connection.
	maxInFlight = 128
	// A node's health is checked whenever an attempt has waited for this long.
	stall = 200 * time.Millisecond
	// A running node responds within this time of the deadline.
	grace = 500 * time.Millisecond
	// The time between the health checks of a node that has failed.
	recheckInterval = time.Second
	minBackoff      = 20 * time.Millisecond
	maxBackoff      = 500 * time.Millisecond
	// A smaller difference between our clock and the nodes' is harmless, and cannot be measured.
	maxClockError = 2 * time.Second
	// A node rejects a far longer key without saying that it has written nothing.
	maxKeyBytes = 1040
	// With the name Idempotency-Key, net/http would resend a write without telling us.
	operationHeader = "X-Sloop-Op-Id"
)

var (
	errNoResponse = errors.New("no response in time")
	errUnhealthy  = errors.New("no response, and the health check failed")
	headerValue   = regexp.MustCompile(`^[!-~]([ -~]*[!-~])?$`)
)

// send runs a request to its end. It performs the attempts of a [call]: it chooses the nodes and keeps the time.
func (c *Client) send(parent context.Context, r *request) (*reply, error) {
	if err := validate(r); err != nil {
		return nil, err
	}
	r.timeout = cmp.Or(r.timeout, c.timeout)
	if deadline, ok := parent.Deadline(); ok {
		r.timeout = min(r.timeout, time.Until(deadline))
	}
	call := &call{
		request: r, operationID: r.header.Get(operationHeader), endsAt: time.Now().Add(r.timeout),
		isUnknown: r.isRetry, failures: map[string]error{},
	}
	ctx, cancel := context.WithDeadlineCause(parent, call.endsAt, errNoResponse)
	defer cancel()
	defer context.AfterFunc(c.closed, cancel)()
	if c.closed.Err() != nil {
		cancel()
	}

	if !r.isUrgent {
		select {
		case c.inFlight <- struct{}{}:
			defer func() { <-c.inFlight }()
		case <-ctx.Done():
		}
	}
	if r.writtenKey != "" && call.operationID == "" && ctx.Err() == nil {
		if r.writer == nil {
			r.writer = new(c.writers.take(r.writtenKey))
			defer c.writers.giveBack(r.writtenKey, *r.writer)
		}
		call.operationID = c.writers.nextID(*r.writer, c.clusterTime(isLinearizable(r.writtenKey)))
		r.header.Set(operationHeader, call.operationID)
	}
	r.header.Set("Accept", "application/json; form=minimal")
	if c.token != "" {
		r.header.Set("Authorization", "Bearer "+c.token)
	}

	result := c.tryNodes(ctx, call)
	switch {
	case result.reply != nil:
		return result.reply, nil
	case c.closed.Err() != nil:
		return nil, call.newError("the client is closed", ErrClosed)
	case errors.Is(parent.Err(), context.Canceled):
		return nil, call.newError(context.Cause(parent).Error(), context.Canceled, context.Cause(parent))
	case result.err != nil:
		return nil, result.err
	default:
		return nil, call.unavailable(context.DeadlineExceeded)
	}
}

func validate(r *request) error {
	if r.path == keyPath("") && !r.query.Has("prefix") {
		return errors.New("sloop: a key cannot be empty")
	}
	if len(r.writtenKey) > maxKeyBytes {
		return fmt.Errorf("sloop: a key can have up to %d bytes, not %d", maxKeyBytes, len(r.writtenKey))
	}
	for name, values := range r.header {
		if !headerValue.MatchString(values[0]) {
			return fmt.Errorf("sloop: %s must be printable ASCII without outer spaces, not %q", name, values[0])
		}
	}
	return nil
}

// tryNodes makes attempts until one ends the call. It returns an empty verdict if the time runs out.
func (c *Client) tryNodes(ctx context.Context, call *call) verdict {
	nodes := c.byPreference()
	dueAt := make([]time.Time, len(nodes))
	for round := 0; ctx.Err() == nil; round++ {
		for i, node := range nodes {
			if now := time.Now(); ctx.Err() != nil || dueAt[i].After(now) || !call.hasTime(now) {
				continue
			}
			result := c.attempt(ctx, node, call, round)
			if result.reply != nil || result.err != nil {
				return result
			}
			dueAt[i] = time.Now().Add(result.retryAfter)
		}
		backoff := min(minBackoff<<min(round, 8), maxBackoff)
		delay := max(backoff-rand.N(backoff/2), time.Until(slices.MinFunc(dueAt, time.Time.Compare)))
		if !call.hasTime(time.Now().Add(delay)) {
			break
		}
		pause(ctx, delay)
	}
	return verdict{}
}

func (c *Client) attempt(parent context.Context, node *node, call *call, round int) verdict {
	query, deadline := call.nextAttempt(round, time.Now())
	ctx, cancel := context.WithCancelCause(parent)
	defer cancel(nil)
	// This notices a connection that was dropped silently. An upload gets a second per megabyte.
	limit := deadline + grace + call.extraTime + time.Duration(len(call.body))*time.Microsecond
	timer := time.AfterFunc(limit, func() { cancel(errNoResponse) })
	defer timer.Stop()
	watchdog := time.AfterFunc(stall, func() {
		for ; ctx.Err() == nil; pause(ctx, stall) {
			if c.shouldLeave(node) {
				cancel(errUnhealthy)
			}
		}
	})
	defer watchdog.Stop()

	var wasSent atomic.Bool
	traced := httptrace.WithClientTrace(ctx, &httptrace.ClientTrace{
		GotConn:              func(httptrace.GotConnInfo) { wasSent.Store(true) },
		GotFirstResponseByte: func() { timer.Stop() },
	})
	response, err := node.exchange(traced, call.method, call.path+"?"+query.Encode(), call.header,
		bytes.NewReader(call.body))
	if err != nil {
		if !errors.Is(parent.Err(), context.Canceled) {
			node.isSuspect.Store(true)
		}
		return call.onLost(node.url.Host, cmp.Or(context.Cause(ctx), err), wasSent.Load())
	}
	result := call.onResponse(node.url.Host, response)
	node.isSuspect.Store(result.reply == nil && result.err == nil)
	return result
}

// shouldLeave reports whether a node fails its health check while another passes. If all are slow, waiting is better.
func (c *Client) shouldLeave(stalled *node) bool {
	if len(c.nodes) == 1 || stalled.check(checkLifetime)() {
		return false
	}
	results := make(chan bool, len(c.nodes))
	for _, other := range c.nodes {
		go func() { results <- other != stalled && other.check(checkLifetime)() }()
	}
	for range c.nodes {
		if <-results {
			return true
		}
	}
	return false
}

// byPreference returns the healthy nodes, which take turns at being first, and then the others.
func (c *Client) byPreference() []*node {
	var healthy, suspects []*node
	for _, node := range c.nodes {
		if node.isSuspect.Load() {
			node.check(recheckInterval)
			suspects = append(suspects, node)
		} else {
			healthy = append(healthy, node)
		}
	}
	first := (c.turn.Add(1) - 1) % uint64(max(len(healthy), 1))
	return slices.Concat(healthy[first:], healthy[:first], suspects)
}

// clusterTime returns the time by our clock, unless every node disagrees with it. A linearizable key rejects an ID that
// is far from the cluster's time, so with mustKnow it asks the nodes if none has responded yet.
func (c *Client) clusterTime(mustKnow bool) time.Time {
	var leads []time.Duration
	for _, node := range c.nodes {
		if lead := node.clockLead.Load(); lead != nil {
			leads = append(leads, *lead)
		}
	}
	if len(leads) == 0 && mustKnow {
		var checks []func() bool
		for _, node := range c.nodes {
			checks = append(checks, node.check(checkLifetime))
		}
		for _, wait := range checks {
			wait()
		}
		return c.clusterTime(false)
	}
	slices.SortFunc(leads, func(a, b time.Duration) int { return cmp.Compare(a.Abs(), b.Abs()) })
	if len(leads) > 0 && leads[0].Abs() > maxClockError {
		return time.Now().Add(leads[0])
	}
	return time.Now()
}

// pause waits for some time, or until the context ends.
func pause(ctx context.Context, d time.Duration) {
	select {
	case <-time.After(d):
	case <-ctx.Done():
	}
}

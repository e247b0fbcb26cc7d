package sloop

import (
	"cmp"
	"encoding/json/v2"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"time"
)

// The bounds of the deadline that a node gets for an attempt.
const (
	minDeadline = 500 * time.Millisecond
	maxDeadline = time.Minute
)

// call is the rule for the attempts of one request, without I/O. src/typescript/src/call.ts has the same rule, and
// src/tools/system-tests/clients/scenarios.toml tests both.
type call struct {
	*request
	// The ID of a write, which all attempts share.
	operationID string
	endsAt      time.Time
	firstSentAt time.Time
	// Whether any attempt may have been stored.
	isUnknown       bool
	isAttemptStrict bool
	status          int
	// The last failure of each node.
	failures map[string]error
}

// hasTime reports whether an attempt is worth starting. One that is cut short would leave the outcome unknown.
func (c *call) hasTime(now time.Time) bool {
	return c.endsAt.Sub(now) > min(50*time.Millisecond, c.timeout/2)
}

// nextAttempt returns the parameters and the deadline of an attempt. Every node gets one per round, counted from 0.
func (c *call) nextAttempt(round int, now time.Time) (url.Values, time.Duration) {
	left := c.endsAt.Sub(now)
	deadline := max(min(left/10*9, maxDeadline), time.Millisecond)
	// A node that is cut off must not use up the time of the others.
	if !c.query.Has("wait") {
		deadline = min(deadline, min(max(minDeadline, c.timeout/8), maxDeadline)<<min(round, 8))
	}
	query := maps.Clone(c.query)
	query.Set("deadline_ms", milliseconds(deadline))
	if c.writtenKey == "" {
		return query, deadline
	}

	// The next write may miss one that only fallbacks have stored, so those are the last resort.
	prefersReplicas := (!query.Has("w") || c.adds) && round == 0 && left > c.timeout/2
	c.isAttemptStrict = !isLinearizable(c.writtenKey) && (c.isStrict || prefersReplicas || (c.adds && c.isUnknown))
	if c.isAttemptStrict {
		query.Set("consistency", "strict")
	}
	if c.isUnknown {
		query.Set("retry", "true")
	}
	if c.firstSentAt.IsZero() {
		c.firstSentAt = now
	} else {
		query.Set("age_ms", milliseconds(now.Sub(c.firstSentAt)))
	}
	return query, deadline
}

// verdict is what an attempt has led to. Without a reply or an error, the call continues.
type verdict struct {
	reply *reply
	err   error
	// The delay before the node may be asked again.
	retryAfter time.Duration
}

func (c *call) onResponse(node string, response response) verdict {
	body := new(reply)
	if json.Unmarshal(response.body, body) != nil {
		body = new(reply)
	}
	c.status = response.status
	if i := slices.IndexFunc(body.Results, func(result reply) bool { return result.Status != 0 }); i >= 0 {
		body = &body.Results[i]
		c.status = body.Status
	}
	// The page of a proxy has none of these members.
	isResult := body.OK || body.Found != nil || body.Keys != nil || body.Results != nil
	if isResult && (c.status < 300 || c.status == http.StatusNotFound) {
		return verdict{reply: body}
	}

	reason := cmp.Or(body.Error, fmt.Sprintf("unexpected response with status %d", c.status))
	mayHaveWritten := body.MayHaveWritten == nil || *body.MayHaveWritten
	if c.status < 300 || c.status >= 500 || c.status == http.StatusRequestTimeout {
		seconds, _ := strconv.Atoi(response.retryAfter)
		retryAfter := cmp.Or(time.Duration(body.RetryAfterMs)*time.Millisecond, time.Duration(seconds)*time.Second)
		return verdict{err: c.onFailure(node, errors.New(reason), mayHaveWritten), retryAfter: retryAfter}
	}
	if mayHaveWritten {
		c.isUnknown = c.writtenKey != ""
	} else if body.Settled {
		// A linearizable key has recorded this verdict, so no earlier attempt can apply any more.
		c.isUnknown = false
	}
	if body.Error == "" {
		// This may be no node at all, so the caller needs to know which address to check.
		reason = node + ": " + reason
	}
	err := c.newError(reason)
	switch c.status {
	case http.StatusPreconditionFailed:
		err.causes = []error{ErrPreconditionFailed}
		err.Revision = body.Revision
		if body.Fields != nil {
			err.Fields = body.fields()
		}
	case http.StatusGone:
		err.causes = []error{ErrCursorExpired}
	}
	return verdict{err: err}
}

// onLost handles an attempt that got no response.
func (c *call) onLost(node string, cause error, wasSent bool) verdict {
	c.status = 0
	return verdict{err: c.onFailure(node, cause, wasSent)}
}

// onFailure returns an error if the request must not be repeated.
func (c *call) onFailure(node string, cause error, mayHaveWritten bool) error {
	c.failures[node] = cause
	if c.writtenKey == "" || !mayHaveWritten {
		return nil
	}
	c.isUnknown = true
	if c.adds && !c.isAttemptStrict {
		// It may have run without a claim, on nodes that a repeat would not ask.
		c.operationID = ""
		return c.unavailable()
	}
	return nil
}

// unavailable returns the error for a call that no node has completed.
func (c *call) unavailable(causes ...error) error {
	var reasons []string
	for _, node := range slices.Sorted(maps.Keys(c.failures)) {
		reasons = append(reasons, fmt.Sprintf("%s: %v", node, c.failures[node]))
		causes = append(causes, c.failures[node])
	}
	details := cmp.Or(strings.Join(reasons, "; "), "its timeout passed before its turn to be sent")
	return c.newError("no node completed the request ("+details+")", append(causes, ErrUnavailable)...)
}

func (c *call) newError(reason string, causes ...error) *Error {
	return &Error{
		Status: c.status, OperationID: c.operationID, reason: reason, mayHaveWritten: c.isUnknown, causes: causes,
	}
}

func isLinearizable(key string) bool { return strings.HasPrefix(key, "=") }

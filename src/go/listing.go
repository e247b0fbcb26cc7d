package sloop

import (
	"context"
	"iter"
	"net/http"
	"time"
)

const (
	// How long a node collects the keys of one page.
	pageTime = 2 * time.Second
	// The time between the requests of a consumer that has caught up.
	pollInterval = 50 * time.Millisecond
)

// List yields the keys that start with a prefix, ordered by partition. It ends after an error. The timeout applies to
// each page.
func (c *Client) List(ctx context.Context, prefix string, options ...ReadOption) iter.Seq2[string, error] {
	return func(yield func(string, error) bool) {
		for cursor := ""; ; {
			page, err := c.send(ctx, newPageRequest("/kv/", prefix, cursor, options))
			if err != nil {
				yield("", err)
				return
			}
			for _, listed := range page.Keys {
				if !yield(string(listed.Key), nil) {
					return
				}
			}
			if cursor = page.Next; cursor == "" {
				return
			}
		}
	}
}

// Feed selects a part of the change feed.
type Feed struct {
	// Prefix limits the feed to the keys that start with it.
	Prefix string
	// Cursor is that of an earlier page, or "now" for only later changes. Without one, all existing keys come first.
	Cursor string
	// UntilCaughtUp ends the feed once it reflects every write that was acknowledged before its start.
	UntilCaughtUp bool
	// KeysOnly omits the entries, which saves a get per key.
	KeysOnly bool
}

// ChangePage has some keys that have changed, possibly none, in no particular order.
type ChangePage struct {
	Keys []string
	// Entries has the current entry of each key. That of a deleted key is not Found.
	Entries []Entry
	// Cursor is where to continue after a restart. Save it once you have applied the page.
	Cursor string
	// Complete reports whether the change log of every node was read to its end.
	Complete bool
	// WaitingFor names the nodes without which a feed with UntilCaughtUp cannot end.
	WaitingFor []string
}

// Changes yields pages of the change feed. It ends after an error, and fails with [ErrCursorExpired] rather than skip
// changes. The timeout applies to each request.
func (c *Client) Changes(ctx context.Context, feed Feed) iter.Seq2[ChangePage, error] {
	return func(yield func(ChangePage, error) bool) {
		for cursor, stage := feed.Cursor, "start"; ; stage = "continue" {
			r := newPageRequest("/changes", feed.Prefix, cursor, nil)
			if feed.UntilCaughtUp {
				r.query.Set("catch_up", stage)
			}
			reply, err := c.send(ctx, r)
			var page ChangePage
			if err == nil {
				page, err = c.readPage(ctx, reply, feed.KeysOnly)
			}
			if !yield(page, err) || err != nil || (reply.CaughtUp && !reply.More) {
				return
			}
			cursor = reply.Cursor
			if !reply.More {
				pause(ctx, pollInterval)
			}
		}
	}
}

func (c *Client) readPage(ctx context.Context, reply *reply, keysOnly bool) (ChangePage, error) {
	page := ChangePage{Cursor: reply.Cursor, Complete: reply.Complete, WaitingFor: reply.WaitingFor}
	for _, listed := range reply.Keys {
		page.Keys = append(page.Keys, string(listed.Key))
	}
	if keysOnly {
		return page, nil
	}
	var options []ReadOption
	if reply.Quorum != 0 {
		options = append(options, Quorum(reply.Quorum))
	}
	var err error
	if page.Entries, err = c.GetMany(ctx, page.Keys, options...); err != nil {
		return ChangePage{}, err
	}
	return page, nil
}

func newPageRequest(path, prefix, cursor string, options []ReadOption) *request {
	r := newRead(http.MethodGet, path, options)
	r.extraTime = pageTime
	r.query.Set("prefix", prefix)
	if cursor != "" {
		r.query.Set("cursor", cursor)
	}
	return r
}

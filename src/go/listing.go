package sloop

import (
	"cmp"
	"context"
	"fmt"
	"iter"
	"math"
	"net/http"
	"strconv"
	"time"
)

const (
	// The maximum number of keys in one page of a listing.
	pageKeys = 1000
	// How long a node collects the keys of one page.
	pageTime = 2 * time.Second
	// The time between the requests of a consumer that has caught up.
	pollInterval = 50 * time.Millisecond
)

// Range selects keys. Those with one hash tag share a partition, and so come in byte order. Start, End and Reverse need
// a prefix that has a complete tag, such as "order:{ann}/".
type Range struct {
	// Prefix limits the range to the keys that start with it.
	Prefix string
	// Start is the lowest key to include, in either direction. It is a whole key, with the prefix.
	Start string
	// End is the lowest key that is too high to be included, also a whole key. If it is empty, there is no such bound.
	End string
	// Reverse starts with the highest key.
	Reverse bool
	// Limit is the maximum number of keys in all, or 0 for no limit.
	Limit int
}

// List is [Client.Keys] for all keys that start with a prefix.
func (c *Client) List(ctx context.Context, prefix string, options ...ReadOption) iter.Seq2[string, error] {
	return c.Keys(ctx, Range{Prefix: prefix}, options...)
}

// Keys yields the keys of a range, ordered by partition and then by key. It ends after an error. The timeout applies to
// each page.
func (c *Client) Keys(ctx context.Context, keys Range, options ...ReadOption) iter.Seq2[string, error] {
	return func(yield func(string, error) bool) {
		err := c.scan(ctx, keys, false, options, func(listed *listedKey) bool { return yield(string(listed.Key), nil) })
		if err != nil {
			yield("", err)
		}
	}
}

// Entries yields the entry of each key that [Client.Keys] would yield.
func (c *Client) Entries(ctx context.Context, keys Range, options ...ReadOption) iter.Seq2[Entry, error] {
	return func(yield func(Entry, error) bool) {
		err := c.scan(ctx, keys, true, options, func(listed *listedKey) bool {
			return yield(listed.entry(string(listed.Key)), nil)
		})
		if err != nil {
			yield(Entry{}, err)
		}
	}
}

// scan calls visit for each key of a range, until that returns false.
func (c *Client) scan(
	ctx context.Context, keys Range, withValues bool, options []ReadOption, visit func(*listedKey) bool,
) error {
	if keys.Limit < 0 {
		return fmt.Errorf("sloop: the limit of a range must be 0 or more, not %d", keys.Limit)
	}
	for cursor, remaining := "", cmp.Or(keys.Limit, math.MaxInt); remaining > 0; {
		r := newPageRequest("/kv/", keys.Prefix, cursor, options)
		r.query.Set("limit", strconv.Itoa(min(remaining, pageKeys)))
		if keys.Start != "" || keys.End != "" || keys.Reverse {
			r.query.Set("start", keys.Start)
			r.query.Set("end", keys.End)
			r.query.Set("reverse", strconv.FormatBool(keys.Reverse))
		}
		if withValues {
			r.query.Set("values", "true")
		}
		page, err := c.send(ctx, r)
		if err != nil {
			return err
		}
		for i := range page.Keys {
			if !visit(&page.Keys[i]) {
				return nil
			}
		}
		if cursor = page.Next; cursor == "" {
			break
		}
		remaining -= len(page.Keys)
	}
	return nil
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

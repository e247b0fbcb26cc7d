package sloop

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"math"
	"net/http"
	"os"
	"sync"
	"sync/atomic"
	"time"
)

const (
	// A shorter lease would not survive an ordinary fsync.
	minLockTTL = 100 * time.Millisecond
	// How long it may take to leave the queue, or to delete a lost lock.
	withdrawalTimeout = time.Second
	// The delay before a failed request is repeated. Timers stop during a suspend, so the clock is read as often.
	tick = 50 * time.Millisecond
	// A revision that no key has.
	noRevision = math.MaxUint64
)

// Lock is a lock that is renewed in the background until it is released or lost. It is safe for concurrent use.
type Lock struct {
	token    uint64
	lease    *lease
	ctx      context.Context
	end      context.CancelCauseFunc
	renewals sync.WaitGroup
	release  sync.Once
}

// Lock waits in line for the lock in a linearizable key, also during an outage, until ctx ends. Once the lock is held,
// ctx has no effect on it. ttl is how long the lock stays taken if this process dies, and should be 3 s or more.
func (c *Client) Lock(ctx context.Context, key string, ttl time.Duration) (*Lock, error) {
	return c.lock(ctx, key, ttl, true)
}

// TryLock is like [Client.Lock], but fails at once with [ErrLocked] if the lock is taken.
func (c *Client) TryLock(ctx context.Context, key string, ttl time.Duration) (*Lock, error) {
	return c.lock(ctx, key, ttl, false)
}

func (c *Client) lock(ctx context.Context, key string, ttl time.Duration, waits bool) (*Lock, error) {
	if !isLinearizable(key) {
		return nil, fmt.Errorf(`sloop: the key of a lock must start with "=", unlike %q`, key)
	}
	if ttl < minLockTTL || ttl == Forever {
		return nil, fmt.Errorf("sloop: the ttl of a lock must be finite and %v or more, not %v", minLockTTL, ttl)
	}
	lease := &lease{client: c, key: key, ttl: ttl, writer: c.writers.take(key)}
	token, err := lease.acquire(ctx, waits)
	for waits && (errors.Is(err, ErrLocked) || errors.Is(err, ErrUnavailable)) {
		if pause(ctx, tick); ctx.Err() != nil {
			// A wait in line that is cut short looks like a failed write, but is withdrawn below.
			var cause string
			if !errors.Is(err, ErrMayHaveWritten) {
				cause = fmt.Sprintf(" (%v)", err)
			}
			err = fmt.Errorf("sloop: stopped waiting for the lock %s: %w%s", key, ctx.Err(), cause)
			break
		}
		token, err = lease.acquire(ctx, waits)
	}
	if err == nil && lease.timeLeft() <= 0 {
		err = fmt.Errorf("%w: acquiring %s took most of its ttl", ErrLockLost, key)
	}
	if err != nil {
		// If this fails too, the lease expires.
		_, _ = lease.end(withdrawalTimeout)
		return nil, err
	}

	l := &Lock{token: token, lease: lease}
	l.ctx, l.end = context.WithCancelCause(context.WithoutCancel(ctx))
	l.renewals.Go(l.keep)
	// A renewal can take longer than the lease lasts, so its end is watched separately.
	go func() {
		for l.Held() {
			pause(l.ctx, tick)
		}
	}()
	return l, nil
}

// Token returns the fencing token, which is higher than that of every earlier holder.
func (l *Lock) Token() uint64 { return l.token }

// Context returns a context that ends when the lock is released or lost, even if no node is reachable. After a loss,
// its cause is [ErrLockLost].
func (l *Lock) Context() context.Context { return l.ctx }

// Held reports whether the lease is certain to be valid. Once it is false, it stays false.
func (l *Lock) Held() bool {
	if l.lease.timeLeft() <= 0 || l.lease.client.closed.Err() != nil {
		l.end(ErrLockLost)
	}
	return l.ctx.Err() == nil
}

// Release releases the lock, and never that of another holder. Further calls do nothing.
//
// It returns [ErrLockLost] if the lease did not last until now. After any other error, the lock may stay taken until
// its lease expires.
func (l *Lock) Release() (err error) {
	l.release.Do(func() {
		wasHeld := l.Held()
		l.end(nil)
		l.renewals.Wait()
		if !wasHeld {
			_, _ = l.lease.end(withdrawalTimeout)
			err = ErrLockLost
			return
		}
		var wasOurs bool
		if wasOurs, err = l.lease.end(l.lease.client.timeout); err == nil && !wasOurs && l.lease.timeLeft() > 0 {
			err = ErrLockLost
		}
	})
	return err
}

func (l *Lock) keep() {
	for ; l.Held(); pause(l.ctx, min(tick, l.lease.ttl/10)) {
		if !l.lease.isDue() {
			continue
		}
		ctx, cancel := context.WithTimeout(l.ctx, l.lease.timeLeft())
		// After an error, the next tick tries again.
		if isOurs, err := l.lease.renew(ctx); err == nil && !isOurs {
			l.end(ErrLockLost)
		}
		cancel()
	}
}

// lease makes the writes of one acquisition, by the protocol in docs/internals/locks.md. They share a writer, so
// one with an unknown outcome cannot overtake the next.
type lease struct {
	client *Client
	key    string
	ttl    time.Duration
	writer int
	value  string
	// The key's last known revision with our value: 0 if it cannot have the value, noRevision if that is unknown.
	revision uint64
	// When the write that started the current lease was sent.
	sentAt atomic.Pointer[time.Time]
}

// age reads both clocks. The wall clock counts a suspend, and the monotonic one cannot be set back.
func (l *lease) age() time.Duration {
	sentAt := *l.sentAt.Load()
	return max(time.Since(sentAt), time.Since(sentAt.Round(0)))
}

func (l *lease) isDue() bool { return l.age() >= l.ttl/4 }

// timeLeft returns for how much longer the lease is certain to last. A fifth covers the skew between the nodes' clocks.
func (l *lease) timeLeft() time.Duration { return l.ttl/5*4 - l.age() }

// acquire makes one attempt to acquire the lock, and returns the fencing token.
func (l *lease) acquire(ctx context.Context, waits bool) (uint64, error) {
	// An attempt that an outage has interrupted may have taken the lock.
	if _, err := l.delete(ctx); err != nil {
		return 0, err
	}
	host, _ := os.Hostname()
	l.value = fmt.Sprintf("host=%s pid=%d id=%s", host, os.Getpid(), rand.Text())
	put := newPut(l.key, []byte(l.value), []WriteOption{TTL(l.ttl), IfAbsent()})
	if waits {
		put.query.Set("wait", "true")
		put.timeout = maxDeadline
	}
	l.sentAt.Store(new(time.Now()))
	switch err := l.write(ctx, put); {
	case errors.Is(err, ErrPreconditionFailed):
		return 0, ErrLocked
	case errors.Is(err, ErrMayHaveWritten):
		l.revision = noRevision
		return 0, err
	case err != nil:
		return 0, err
	}
	token := l.revision
	// The lease has started at an unknown point of the wait.
	if l.isDue() {
		if isOurs, err := l.renew(ctx); !isOurs {
			return 0, cmp.Or(err, ErrLocked)
		}
	}
	return token, nil
}

// renew starts a new lease, and reports whether the key had our value.
func (l *lease) renew(ctx context.Context) (bool, error) {
	return l.whileOurs(ctx, func(condition WriteOption) error {
		sentAt := time.Now()
		err := l.write(ctx, newPut(l.key, []byte(l.value), []WriteOption{TTL(l.ttl), condition}))
		if err == nil {
			l.sentAt.Store(&sentAt)
		}
		return err
	})
}

// end deletes the key if it has our value, and reports whether it had. No write may follow.
func (l *lease) end(timeout time.Duration) (bool, error) {
	defer l.client.writers.giveBack(l.key, l.writer)
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	return l.delete(ctx)
}

// delete also withdraws a put that is under way: the key then ignores the writer's earlier IDs.
func (l *lease) delete(ctx context.Context) (bool, error) {
	return l.whileOurs(ctx, func(condition WriteOption) error {
		return l.write(ctx, newWrite(http.MethodDelete, l.key, nil, []WriteOption{condition}))
	})
}

// whileOurs repeats a conditional write, since an earlier one with an unknown outcome may have changed the revision.
func (l *lease) whileOurs(ctx context.Context, write func(condition WriteOption) error) (bool, error) {
	for l.revision != 0 {
		if err := write(IfRevision(l.revision)); !errors.Is(err, ErrPreconditionFailed) {
			return err == nil, err
		}
		entry, err := l.client.Get(ctx, l.key, option(func(r *request) { r.isUrgent = true }))
		if err != nil {
			return false, err
		}
		l.revision = 0
		if string(entry.Value) == l.value {
			l.revision = entry.Revision
		}
	}
	return false, nil
}

func (l *lease) write(ctx context.Context, r *request) error {
	r.writer = &l.writer
	r.isUrgent = true
	result, err := l.client.write(ctx, r)
	if err == nil {
		l.revision = result.Revision
	}
	return err
}

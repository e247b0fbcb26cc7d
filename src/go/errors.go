package sloop

import "errors"

// Test for these with [errors.Is]. One error can match several, such as ErrUnavailable and ErrMayHaveWritten.
var (
	// ErrMayHaveWritten means that a failed write may have been stored, or may be stored later. After any error that
	// does not match it, the write certainly had no effect.
	ErrMayHaveWritten = errors.New("sloop: the write may have been stored")
	// ErrUnavailable means that no node could complete the request in time.
	ErrUnavailable = errors.New("sloop: no node completed the request")
	// ErrPreconditionFailed means that the condition of a write does not hold.
	ErrPreconditionFailed = errors.New("sloop: the precondition failed")
	// ErrCursorExpired means that the change feed cannot continue. Start again without a cursor, into an empty copy.
	ErrCursorExpired = errors.New("sloop: the cursor has expired")
	// ErrLocked means that [Client.TryLock] has found the lock taken.
	ErrLocked = errors.New("sloop: the lock is taken")
	// ErrLockLost means that a lease ended before its release, so another client may have held the lock.
	ErrLockLost = errors.New("sloop: the lock was not renewed in time, or its key was changed")
	// ErrClosed means that the client has been closed.
	ErrClosed = errors.New("sloop: the client is closed")
)

// Error describes a failed request. Get it with [errors.AsType].
type Error struct {
	// Status is the HTTP status of the last attempt, or 0 if that got no response.
	Status int
	// OperationID is the ID with which to [Retry] the write. It is empty if a repeat could count an add twice.
	OperationID string
	// Revision is the key's current revision after [ErrPreconditionFailed], or 0 if the key has no value.
	Revision uint64
	// Fields has the current values of those fields in [Patch.If] that exist, after [ErrPreconditionFailed]. It is nil
	// if another condition has failed, or if the values exceed 64 KiB, or 1 KiB after a retry.
	Fields map[string]string

	reason         string
	mayHaveWritten bool
	causes         []error
}

func (e *Error) Error() string {
	if e.mayHaveWritten {
		return ErrMayHaveWritten.Error() + ": " + e.reason
	}
	return "sloop: " + e.reason
}

// Is reports whether target is [ErrMayHaveWritten] and applies to e.
func (e *Error) Is(target error) bool { return e.mayHaveWritten && target == ErrMayHaveWritten }

// Unwrap returns the other errors that e matches, including that of its context.
func (e *Error) Unwrap() []error { return e.causes }

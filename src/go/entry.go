package sloop

import (
	"encoding/base64"
	"maps"
	"strconv"
	"time"
)

// CausalContext is an opaque token for the versions of a key that a read or write has seen.
type CausalContext string

// Entry is what a key holds.
type Entry struct {
	Key string
	// Found reports whether the key has a value, a field or a counter.
	Found bool
	// Value is the latest value of a put, or nil if there is none.
	Value []byte
	// Siblings are all concurrent values of puts. To resolve a conflict, merge them and put the result with [Replacing].
	Siblings []Sibling
	// Fields has the latest value of each field, which can be any bytes.
	Fields map[string]string
	// Counters has the counters of an ordinary key. A linearizable key has its numbers among its Fields.
	Counters map[string]int64
	// ExpiresAt is when the fields expire, or else the latest value. It is zero for never.
	ExpiresAt time.Time
	Context   CausalContext
	// Revision is the revision of a linearizable key. It is 0 for an ordinary key, and without a value.
	Revision uint64
}

// Sibling is one of the concurrent values of a key.
type Sibling struct {
	Value     []byte
	WrittenAt time.Time
	// ExpiresAt is zero for never.
	ExpiresAt time.Time
}

// WriteResult describes a successful write.
type WriteResult struct {
	// Context is that of the new version. A get with [After] reads this write.
	Context CausalContext
	// Revision is the new revision of a linearizable key. It is 0 for an ordinary key, and after a delete.
	Revision uint64
	// Deduplicated reports whether an earlier attempt with the same operation ID had already performed the write.
	Deduplicated bool
	// Counts has the new value of each field to which a patch of a linearizable key has added. It is empty while nodes of
	// 0.5.0 may be in the cluster, and for a retry so late that the key has dropped the counts.
	Counts map[string]int64
}

// reply has the members of all JSON responses.
type reply struct {
	Context  CausalContext `json:"context"`
	Revision uint64        `json:"revision"`

	// Writes.
	OK           bool  `json:"ok"`
	Deduplicated bool  `json:"deduplicated"`
	Sum          int64 `json:"sum"`

	// Gets.
	Found    *bool `json:"found"`
	Siblings []struct {
		Field     *string `json:"field"`
		Counter   *string `json:"counter"`
		Value     []byte  `json:"valueBase64"`
		WrittenAt int64   `json:"lwwMillis"`
		ExpiresAt int64   `json:"expiresAtMillis"`
	} `json:"siblings"`
	Fields         map[string]string     `json:"fields"`
	FieldsBase64   map[string][]byte     `json:"fieldsBase64"`
	BinaryFields   map[binaryName][]byte `json:"binaryFields"`
	Counters       map[string]int64      `json:"counters"`
	FieldsExpireAt int64                 `json:"fieldsExpireAtMillis"`
	Results        []reply               `json:"results"`

	// Listings and the change feed.
	Keys       []listedKey `json:"keys"`
	Next       string      `json:"next"`
	Cursor     string      `json:"cursor"`
	Complete   bool        `json:"complete"`
	More       bool        `json:"more"`
	Quorum     int         `json:"quorum"`
	CaughtUp   bool        `json:"caughtUp"`
	WaitingFor []string    `json:"waitingFor"`

	// Errors. Only the result for one key of a batch has a status.
	Error          string `json:"error"`
	MayHaveWritten *bool  `json:"mayHaveWritten"`
	Settled        bool   `json:"settled"`
	RetryAfterMs   int64  `json:"retryAfterMs"`
	Status         int    `json:"status"`
}

type encodedKey struct {
	Key []byte `json:"keyBase64"`
}

// listedKey is a key in a page. If the request has asked for values, it also has the members of a get.
type listedKey struct {
	encodedKey
	reply
}

// binaryName is a field name that is not UTF-8, and is therefore sent in base64.
type binaryName string

func (n *binaryName) UnmarshalText(text []byte) error {
	name, err := base64.StdEncoding.AppendDecode(nil, text)
	*n = binaryName(name)
	return err
}

func (r *reply) fields() map[string]string {
	fields := map[string]string{}
	maps.Copy(fields, r.Fields)
	for name, value := range r.FieldsBase64 {
		fields[name] = string(value)
	}
	for name, value := range r.BinaryFields {
		fields[string(name)] = string(value)
	}
	return fields
}

func (r *reply) writeResult() WriteResult {
	result := WriteResult{r.Context, r.Revision, r.Deduplicated, map[string]int64{}}
	for name, text := range r.fields() {
		// The write has succeeded, so a count that cannot be read is merely missing.
		if count, err := strconv.ParseInt(text, 10, 64); err == nil {
			result.Counts[name] = count
		}
	}
	return result
}

func (r *reply) entry(key string) Entry {
	entry := Entry{
		Key: key, Found: r.Found != nil && *r.Found, Fields: r.fields(), Counters: map[string]int64{},
		Context: r.Context, Revision: r.Revision,
	}
	maps.Copy(entry.Counters, r.Counters)

	// Among values with the same timestamp, the last one wins.
	var latest Sibling
	for _, version := range r.Siblings {
		// Only the full form of the JSON, which nodes of 0.5.0 send, has the fields here too.
		if version.Field != nil || version.Counter != nil {
			continue
		}
		sibling := Sibling{version.Value, time.UnixMilli(version.WrittenAt), expiry(version.ExpiresAt)}
		entry.Siblings = append(entry.Siblings, sibling)
		if !sibling.WrittenAt.Before(latest.WrittenAt) {
			latest = sibling
		}
	}
	entry.Value = latest.Value
	entry.ExpiresAt = latest.ExpiresAt
	if r.FieldsExpireAt != 0 {
		entry.ExpiresAt = expiry(r.FieldsExpireAt)
	}
	// The value of a linearizable key with fields is their encoding.
	if isLinearizable(key) && r.Fields != nil {
		entry.Value = nil
		entry.Siblings = nil
	}
	return entry
}

func expiry(millis int64) time.Time {
	if millis == 0 {
		return time.Time{}
	}
	return time.UnixMilli(millis)
}

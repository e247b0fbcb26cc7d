package sloop

import (
	"context"
	"encoding/base64"
	"encoding/json/v2"
	"fmt"
	"net/http"
)

// Patch has changes to the fields of a key, which apply together. Each name may occur in only one change.
type Patch struct {
	// Set has the new values of fields, which can be any bytes.
	Set map[string]string
	// Remove names fields and counters.
	Remove []string
	// Add has the amounts to add to counters.
	Add map[string]int64
	// Replace removes all fields of a linearizable key that are not in Set or Add. If none is left, that deletes the key.
	Replace bool
	// If lets the patch of a linearizable key apply only if its fields meet a condition. Otherwise the patch fails with
	// [ErrPreconditionFailed], and [Error.Fields] has their values.
	If Condition
}

// Patch sets and removes fields, and adds to counters.
func (c *Client) Patch(ctx context.Context, key string, patch Patch, options ...WriteOption) (WriteResult, error) {
	// Only a linearizable key can have names that are not UTF-8.
	encode := func(name string) string {
		if isLinearizable(key) {
			return base64.StdEncoding.EncodeToString([]byte(name))
		}
		return name
	}
	set, remove, add := map[string][]byte{}, []string{}, map[string]int64{}
	for name, value := range patch.Set {
		set[encode(name)] = []byte(value)
	}
	for _, name := range patch.Remove {
		remove = append(remove, encode(name))
	}
	for name, amount := range patch.Add {
		add[encode(name)] = amount
	}
	members := map[string]any{"setBase64": set, "remove": remove, "add": add, "namesInBase64": isLinearizable(key)}
	if patch.Replace {
		members["replace"] = true
	}
	if len(patch.If.alternatives) > 0 {
		var err error
		if members["if"], err = patch.If.encode(encode); err != nil {
			return WriteResult{}, err
		}
	}
	// A node recognises a repeat only if the changes are in the same order.
	body, err := json.Marshal(members, json.Deterministic(true))
	if err != nil {
		return WriteResult{}, fmt.Errorf("sloop: the field names of an ordinary key must be UTF-8: %w", err)
	}
	r := newWrite(http.MethodPatch, key, body, options)
	r.adds = len(add) > 0 && !isLinearizable(key)
	return c.write(ctx, r)
}

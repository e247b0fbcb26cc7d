package main

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math"

	"github.com/anishathalye/porcupine"
)

// The end of an operation whose outcome is unknown, even if its client gave up earlier.
const never = math.MaxInt64

var errExpiry = errors.New("the model has neither touch nor expiry")

type event struct {
	At    int64
	Op    [2]uint32
	Key   string
	Call  json.RawMessage
	End   string
	Reply *struct{ Read, Found, Omitted, Written, Refused *result }
}

type result struct {
	Value    *string
	Revision uint64
}

type write struct {
	Value     *string
	Delta     int64
	Condition json.RawMessage
	TTLMs     *uint64
}

type keyRevision struct {
	key      string
	revision uint64
}

// readHistory returns the calls on each key, without those that were rejected and the gets that had no reply. The model
// has no time, so keys that ever get a TTL are left out.
//
// A condition names a revision, which is replaced with the value that a get returned under that name. This requires
// that such a key never has the same value twice, as in the histories of `sloop torture`.
func readHistory(from io.Reader) (map[string][]porcupine.Operation, error) {
	history := map[string][]porcupine.Operation{}
	values := map[keyRevision]register{}
	open := map[[2]uint32]porcupine.Operation{}
	expiring := map[string]bool{}
	decoder := json.NewDecoder(from)
	for line := 1; decoder.More(); line++ {
		var e event
		if err := decoder.Decode(&e); err != nil {
			return nil, fmt.Errorf("line %d: %w", line, err)
		}
		operation, isOpen := open[e.Op]
		switch {
		case e.Call != nil:
			in, err := parseCall(e.Call, e.Key, values)
			if err == errExpiry {
				expiring[e.Key] = true
			} else if err != nil {
				return nil, fmt.Errorf("line %d: %w", line, err)
			}
			open[e.Op] = porcupine.Operation{
				Input: in, Call: e.At, Output: output{unknown: true}, Return: never, Metadata: e.Key,
			}
		case e.Reply != nil && !isOpen:
			return nil, fmt.Errorf("line %d: a reply without a call", line)
		case e.Reply != nil:
			key := operation.Metadata.(string)
			out := output{refused: e.Reply.Refused != nil}
			if read := e.Reply.Read; read != nil {
				out = output{refused: true, reportsValue: true, result: registerOf(read.Value)}
				values[keyRevision{key, read.Revision}] = out.result
			} else if found := e.Reply.Found; found != nil {
				out = output{refused: true, reportsValue: found.Value != nil, result: registerOf(found.Value)}
			} else if e.Reply.Omitted != nil {
				out.result = register{}
			} else if written := e.Reply.Written; written != nil {
				out.result = registerOf(written.Value)
			}
			operation.Output, operation.Return = out, e.At
			history[key] = append(history[key], operation)
			delete(open, e.Op)
		case e.End == "rejected":
			delete(open, e.Op)
		}
	}
	for _, operation := range open {
		if key := operation.Metadata.(string); operation.Input.(input).kind != get {
			history[key] = append(history[key], operation)
		}
	}
	for key := range expiring {
		delete(history, key)
	}
	return history, nil
}

func parseCall(text json.RawMessage, key string, values map[keyRevision]register) (input, error) {
	if string(text) == `"get"` {
		return input{kind: get}, nil
	}
	var call struct{ Put, Delete, Add, Touch *write }
	if err := json.Unmarshal(text, &call); err != nil {
		return input{}, err
	}
	w, kind := call.Put, set
	if call.Delete != nil {
		w = call.Delete
	} else if call.Add != nil {
		w, kind = call.Add, add
	}
	if call.Touch != nil || w != nil && w.TTLMs != nil {
		return input{}, errExpiry
	} else if w == nil {
		return input{}, fmt.Errorf("unsupported call %s", text)
	}
	in := input{kind: kind, next: registerOf(w.Value), delta: w.Delta}
	if w.Condition == nil || string(w.Condition) == `"always"` {
		return in, nil
	}
	if string(w.Condition) == `"exists"` {
		in.ifExists = true
		return in, nil
	}
	var condition struct {
		Revision               uint64
		AtLeast, AbsentOrBelow *int64
	}
	if err := json.Unmarshal(w.Condition, &condition); err != nil {
		return input{}, fmt.Errorf("unsupported condition %s", w.Condition)
	}
	if condition.AtLeast != nil || condition.AbsentOrBelow != nil {
		in.atLeast, in.absentOrBelow = condition.AtLeast, condition.AbsentOrBelow
		return in, nil
	}
	in.conditional = true
	if condition.Revision != 0 {
		in.expected = values[keyRevision{key, condition.Revision}]
		if !in.expected.exists {
			return input{}, fmt.Errorf("no get has returned revision %d of %s", condition.Revision, key)
		}
	}
	return in, nil
}

func registerOf(value *string) register {
	if value == nil {
		return register{}
	}
	return register{true, *value}
}

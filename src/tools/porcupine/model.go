package main

import (
	"strconv"

	"github.com/anishathalye/porcupine"
)

// A register is the state of one key. Its zero value is a key without a value.
type register struct {
	exists bool
	value  string
}

type kind int

const (
	get kind = iota
	set      // a put or a delete
	add
)

type input struct {
	kind        kind
	conditional bool
	expected    register // of a conditional set
	ifExists    bool     // whether a set applies only to a key with a value
	next        register // of a set
	delta       int64    // of an add
}

type output struct {
	unknown bool
	refused bool
	result  register // of a get or an add
}

// An operation with an unknown outcome never returns. It can therefore always come last, which is the same as having
// no effect.
var model = porcupine.Model{
	Init: func() any { return register{} },
	Step: func(state, in, out any) (bool, any) { return step(state.(register), in.(input), out.(output)) },
}

func step(state register, in input, out output) (bool, register) {
	switch in.kind {
	case get:
		return out.result == state, state
	case set:
		if in.conditional && in.expected != state || in.ifExists && !state.exists {
			return out.unknown || out.refused, state
		}
		return !out.refused, in.next
	default:
		number, err := strconv.ParseInt(state.value, 10, 64)
		if state.exists && err != nil {
			return out.unknown, state
		}
		sum := register{true, strconv.FormatInt(number+in.delta, 10)}
		// A patch does not report its sum.
		return out.unknown || out.result == sum || !out.refused && !out.result.exists, sum
	}
}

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
	kind          kind
	conditional   bool
	expected      register // of a conditional set
	ifExists      bool     // whether a set applies only to a key with a value
	atLeast       *int64   // the lowest number to which a write applies
	absentOrBelow *int64   // a write applies to a lower number, or to a key without a value
	next          register // of a set
	delta         int64    // of an add
}

type output struct {
	unknown      bool
	refused      bool
	reportsValue bool     // whether a refusal has a result
	result       register // of a get, an add or a refusal
}

// An operation with an unknown outcome never returns. It can therefore always come last, which is the same as having
// no effect.
var model = porcupine.Model{
	Init: func() any { return register{} },
	Step: func(state, in, out any) (bool, any) { return step(state.(register), in.(input), out.(output)) },
}

func step(state register, in input, out output) (bool, register) {
	number, err := strconv.ParseInt(state.value, 10, 64)
	switch {
	case in.kind == get:
		return out.result == state, state
	case in.conditional && in.expected != state,
		in.ifExists && !state.exists,
		in.atLeast != nil && (err != nil || number < *in.atLeast),
		in.absentOrBelow != nil && state.exists && (err != nil || number >= *in.absentOrBelow):
		return out.unknown || out.refused && (!out.reportsValue || out.result == state), state
	case in.kind == set:
		return !out.refused, in.next
	case state.exists && err != nil:
		return out.unknown, state
	default:
		sum := register{true, strconv.FormatInt(number+in.delta, 10)}
		// A reply need not report its sum.
		return out.unknown || !out.refused && (out.result == sum || !out.result.exists), sum
	}
}

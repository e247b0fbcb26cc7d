package sloop

import (
	"fmt"
	"slices"
)

// Condition is what the fields of a linearizable key must meet for a [Patch] to apply. The zero value is no condition.
//
//	sloop.All(sloop.Equal("state", "open"), sloop.AtLeast("left", 1))
//	sloop.All(sloop.Missing("holder")).Or(sloop.LessThan("until", now))
type Condition struct{ alternatives [][]Test }

// All returns the condition that all of these tests hold. It needs at least one, and each field may have only one test
// of each kind.
func All(tests ...Test) Condition { return Condition{}.Or(tests...) }

// Or returns the condition that c holds, or that all of these tests do.
func (c Condition) Or(tests ...Test) Condition {
	return Condition{append(slices.Clip(c.alternatives), slices.Clone(tests))}
}

// Test is a test of one field.
type Test struct {
	field, operator string
	operand         any
}

// Operand is what a field is compared with: an integer as a number, and a string bytewise. A field that is missing, or
// is compared with an integer and holds none, passes no comparison but [NotEqual].
type Operand interface{ int | int64 | string }

// Exists tests that the key has a field.
func Exists(field string) Test { return Test{field, "exists", true} }

// Missing tests that the key lacks a field, as an absent key does.
func Missing(field string) Test { return Test{field, "exists", false} }

// Equal tests that field = operand.
func Equal[T Operand](field string, operand T) Test { return Test{field, "=", operand} }

// NotEqual tests that [Equal] does not hold.
func NotEqual[T Operand](field string, operand T) Test { return Test{field, "!=", operand} }

// LessThan tests that field < operand.
func LessThan[T Operand](field string, operand T) Test { return Test{field, "<", operand} }

// AtMost tests that field <= operand.
func AtMost[T Operand](field string, operand T) Test { return Test{field, "<=", operand} }

// GreaterThan tests that field > operand.
func GreaterThan[T Operand](field string, operand T) Test { return Test{field, ">", operand} }

// AtLeast tests that field >= operand.
func AtLeast[T Operand](field string, operand T) Test { return Test{field, ">=", operand} }

// encode returns the member "if" of a patch: for each alternative, the operands by field and operator.
func (c Condition) encode(encodeName func(string) string) ([]map[string]map[string]any, error) {
	var encoded []map[string]map[string]any
	for _, tests := range c.alternatives {
		fields := map[string]map[string]any{}
		for _, test := range tests {
			name := encodeName(test.field)
			if fields[name] == nil {
				fields[name] = map[string]any{}
			}
			if _, isTaken := fields[name][test.operator]; isTaken {
				return nil, fmt.Errorf("sloop: the field %q can have only one test with %q", test.field, test.operator)
			}
			if text, isText := test.operand.(string); isText {
				test.operand = map[string][]byte{"base64": []byte(text)}
			}
			fields[name][test.operator] = test.operand
		}
		encoded = append(encoded, fields)
	}
	return encoded, nil
}

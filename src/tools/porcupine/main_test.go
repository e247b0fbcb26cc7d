package main

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/anishathalye/porcupine"
)

// Each operation is a call and the field that ends it. They run one after the other.
func checkSequence(t *testing.T, operations ...[2]string) error {
	var lines strings.Builder
	for i, operation := range operations {
		fmt.Fprintf(&lines, `{"at":%d,"op":[1,%d],"key":"=k","call":%s}`+"\n", 2*i, i, operation[0])
		fmt.Fprintf(&lines, `{"at":%d,"op":[1,%d],%s}`+"\n", 2*i+1, i, operation[1])
	}
	history, err := readHistory(strings.NewReader(lines.String()))
	if err != nil {
		t.Fatal(err)
	}
	return check(history, linearizableKeys, time.Minute).failure()
}

func TestLastOperationIsTheViolation(t *testing.T) {
	const written, refused = `"reply":{"written":{"revision":1}}`, `"reply":{"refused":{"revision":1}}`
	const putA, putB, addOne = `{"put":{"value":"a"}}`, `{"put":{"value":"b"}}`, `{"add":{"delta":1}}`
	const swap = `{"put":{"value":"c","condition":{"revision":7}}}`
	const setnx, del = `{"put":{"value":"a","condition":{"revision":0}}}`, `{"delete":{"condition":"exists"}}`
	const found, foundA = `"reply":{"found":{"value":null}}`, `"reply":{"found":{"value":"a"}}`
	const putOne, buy = `{"put":{"value":"1"}}`, `{"add":{"delta":-1,"condition":{"atLeast":1}}}`
	const lease = `{"put":{"value":"9","condition":{"absentOrBelow":5}}}`
	const foundZero, foundOne = `"reply":{"found":{"value":"0"}}`, `"reply":{"found":{"value":"1"}}`
	read := func(value string) [2]string {
		return [2]string{`"get"`, `"reply":{"read":{"value":` + value + `,"revision":7}}`}
	}
	for name, operations := range map[string][][2]string{
		"stale read":       {{putA, written}, {putB, written}, read(`"a"`)},
		"deleted value":    {{putA, written}, {`{"delete":{}}`, written}, read("null"), read(`"a"`)},
		"two winners":      {{putA, written}, read(`"a"`), {swap, written}, {swap, refused}, {swap, written}},
		"needless refusal": {{putA, written}, read(`"a"`), {swap, refused}},
		"rejected write":   {{putA, written}, {putB, `"end":"rejected"`}, read(`"b"`)},
		"repeated add":     {{addOne, `"end":"unknown"`}, read("null"), read(`"1"`), read(`"2"`)},
		"stale GET":        {{putA, written}, {`"get"`, foundA}, {putB, written}, {`"get"`, foundA}},
		"refused SETNX":    {{setnx, written}, {setnx, found}, {del, written}, {setnx, found}},
		"repeated DEL":     {{putA, written}, {del, written}, {del, refused}, {del, written}},
		"backup lacks key": {{putA, written}, {`"get"`, `"reply":{"omitted":{}}`}},
		"lost patch":       {{addOne, written}, read(`"1"`), {addOne, written}, read(`"1"`)},
		"oversold":         {{putOne, written}, {buy, written}, {buy, foundZero}, {buy, written}},
		"unsold stock":     {{buy, refused}, {putOne, written}, {buy, foundOne}},
		"wrong field":      {{putOne, written}, {buy, written}, {buy, foundOne}},
		"two holders":      {{lease, written}, {putOne, written}, {lease, written}, {lease, written}},
		"lost add":         {{`{"put":{"value":"5"}}`, written}, {addOne, `"reply":{"written":{"value":"5"}}`}},
	} {
		if err := checkSequence(t, operations[:len(operations)-1]...); err != nil {
			t.Errorf("%s, without the last operation: %v", name, err)
		}
		if checkSequence(t, operations...) == nil {
			t.Errorf("%s was accepted", name)
		}
	}
}

func TestKeysWithATTLAreLeftOut(t *testing.T) {
	history, err := readHistory(strings.NewReader(`
		{"at":1,"op":[1,1],"key":"=a","call":{"put":{"value":"1","ttlMs":50}}}
		{"at":2,"op":[1,1],"reply":{"written":{"revision":0}}}
		{"at":3,"op":[1,2],"key":"=b","call":{"touch":{"ttlMs":null}}}
		{"at":4,"op":[1,3],"key":"=c","call":{"put":{"value":"1"}}}`))
	if err != nil || len(history) != 1 || len(history["=c"]) != 1 {
		t.Errorf("%v, %v", history, err)
	}
}

func TestTimeoutAndEmptyHistoryFail(t *testing.T) {
	timedOut := summary{operations: 1, keys: map[porcupine.CheckResult][]string{porcupine.Unknown: {"=k"}}}
	if timedOut.failure() == nil || checkSequence(t) == nil {
		t.Error("success without a result")
	}
}

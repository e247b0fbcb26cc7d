package sloop

import (
	"crypto/rand"
	"fmt"
	"sync"
	"time"
)

// If the clock goes back by more than this, new writers take over.
const maxLead = 10 * time.Second

// writers makes operation IDs of the form WRITER:NUMBER (docs/reference/protocol.md, "Linearizable keys").
//
// A linearizable key stores the last result of each writer, and ignores its lower numbers. A write that was given up on
// therefore applies before its writer's next one, or never. Each writer has one write in flight per key.
type writers struct {
	mutex sync.Mutex
	name  string
	last  int64
	busy  map[keyWriter]bool
}

type keyWriter struct {
	key    string
	writer int
}

// take reserves the first writer that is idle on a key.
func (w *writers) take(key string) int {
	w.mutex.Lock()
	defer w.mutex.Unlock()
	writer := 0
	for w.busy[keyWriter{key, writer}] {
		writer++
	}
	w.busy[keyWriter{key, writer}] = true
	return writer
}

func (w *writers) giveBack(key string, writer int) {
	w.mutex.Lock()
	defer w.mutex.Unlock()
	delete(w.busy, keyWriter{key, writer})
}

// nextID returns a new ID, given the cluster's clock.
func (w *writers) nextID(writer int, now time.Time) string {
	w.mutex.Lock()
	defer w.mutex.Unlock()
	if w.name == "" || w.last > now.Add(maxLead).UnixMicro() {
		w.name = rand.Text()[:13]
		w.last = 0
	}
	w.last = max(w.last+1, now.UnixMicro())
	return fmt.Sprintf("%s.%d:%d", w.name, writer, w.last)
}

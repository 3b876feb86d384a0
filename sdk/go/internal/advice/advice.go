// Package advice logs mistakes in the use of the module. They recur with every request, so it limits their lines.
package advice

import (
	"fmt"
	"log/slog"
	"runtime/debug"
	"sync"
	"time"

	"holdfast.invalid/holdfast/internal/lru"
)

const (
	// Beyond this number the oldest topic is forgotten, and may be logged again.
	maxTopics = 1024
	period    = time.Minute
)

// Endings of advice that changes the identity of keys. Without them, an operator who follows it can repeat an effect.
const (
	ChangesKeys         = "changes the keys, so the retry of an earlier operation runs again, without a flag" + safeOrder
	ChangesFingerprints = "changes the fingerprints, so the retry of an earlier operation is refused, and must not get a new key" + safeOrder
	RepeatsCall         = "Under another key, the retry of an unfinished operation repeats the call" + safeOrder

	safeOrder = ": follow docs/guides/keys.md#change-the-identity-of-keys"
)

// Log is safe for concurrent use.
type Log struct {
	Logger *slog.Logger

	mu   sync.Mutex
	last lru.Map[string, time.Time]
}

// Once logs a warning the first time that it gets this message.
func (l *Log) Once(message string, fields ...any) {
	if l.take(message, false) {
		l.Logger.Warn(message, fields...)
	}
}

// OnceEach logs a warning the first time that it gets this message with these fields.
func (l *Log) OnceEach(message string, fields ...any) {
	if l.take(fmt.Sprint(message, fields), false) {
		l.Logger.Warn(message, fields...)
	}
}

// WithStack logs a warning with the caller's stack, at most once a minute.
func (l *Log) WithStack(message string) {
	if l.TakeTurn(message) {
		l.Logger.Warn(message, "stack", string(debug.Stack()))
	}
}

// TakeTurn returns true at most once a minute for a topic.
func (l *Log) TakeTurn(topic string) bool { return l.take(topic, true) }

func (l *Log) take(topic string, repeats bool) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	last := l.last.At(topic, maxTopics)
	isDue := last.IsZero() || repeats && time.Since(*last) >= period
	if isDue {
		*last = time.Now()
	}
	return isDue
}

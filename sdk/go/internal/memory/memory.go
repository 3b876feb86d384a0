// Package memory limits the bytes of buffered bodies. One that arrives slowly is evicted when others need its memory.
package memory

import (
	"container/list"
	"sync"
	"time"
)

// To block other clients, an attacker has to fill the whole budget within this time, again and again.
const evictableAfter = time.Second

// Budget is one limit for many bodies. It never waits: bodies that wait for each other would never end.
type Budget struct {
	Limit int

	mu       sync.Mutex
	used     int
	arriving list.List
}

// Share is the memory of one body.
type Share struct {
	// Evict, if set, stops the reader of the body. It may be called until [Budget.Keep], and must not block.
	Evict func()

	size    int
	since   time.Time
	element *list.Element
}

// Take adds size bytes to a share, and reports whether they fit.
func (b *Budget) Take(s *Share, size int) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	for b.used+size > b.Limit {
		if s.size+size > b.Limit || b.arriving.Len() == 0 {
			return false
		}
		oldest := b.arriving.Front().Value.(*Share)
		if oldest == s || time.Since(oldest.since) < evictableAfter {
			return false
		}
		b.free(oldest)
		oldest.Evict()
	}
	b.used += size
	s.size += size
	if s.Evict != nil && s.element == nil {
		s.since, s.element = time.Now(), b.arriving.PushBack(s)
	}
	return true
}

// Keep marks a body as complete.
func (b *Budget) Keep(s *Share) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.unlist(s)
}

// Free returns all bytes of a share.
func (b *Budget) Free(s *Share) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.free(s)
}

func (b *Budget) free(s *Share) {
	b.unlist(s)
	b.used -= s.size
	s.size = 0
}

func (b *Budget) unlist(s *Share) {
	if s.element != nil {
		b.arriving.Remove(s.element)
		s.element = nil
	}
}

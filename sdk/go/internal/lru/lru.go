// Package lru has a map that forgets its least recently used entry.
package lru

import "container/list"

// Map is not safe for concurrent use. Its zero value is empty.
type Map[K comparable, V any] struct {
	elements map[K]*list.Element
	order    list.List
}

type entry[K, V any] struct {
	key   K
	value V
}

// At returns the value of key, which is the zero value if it is new, and keeps at most limit entries.
func (m *Map[K, V]) At(key K, limit int) *V {
	element, ok := m.elements[key]
	if !ok {
		if m.elements == nil {
			m.elements = map[K]*list.Element{}
		}
		if len(m.elements) >= limit {
			delete(m.elements, m.order.Remove(m.order.Back()).(*entry[K, V]).key)
		}
		element = m.order.PushFront(&entry[K, V]{key: key})
		m.elements[key] = element
	}
	m.order.MoveToFront(element)
	return &element.Value.(*entry[K, V]).value
}

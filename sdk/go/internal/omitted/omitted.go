// Package omitted finds the data of a value that its JSON lacks.
//
// A struct that shows no field in JSON has all of its meaning in unexported ones, so these get a digest. Beside visible
// fields, a hidden one may as well be a cache or a count of deliveries, which differs between retries. It is only named,
// unless its tag says that it does not matter.
package omitted

import (
	"crypto/sha256"
	"encoding"
	"encoding/json"
	"fmt"
	"reflect"
	"slices"
	"strings"
	"unicode/utf8"

	"google.golang.org/protobuf/protoadapt"
)

// The search may follow fields that encoding/json drops for a conflict of names, and these may form a circle.
const (
	maxDepth  = 64
	maxValues = 1 << 21 // More than a request of 1 MiB has.
)

// Such types decide by themselves what their content is.
var selfEncoding = []reflect.Type{
	reflect.TypeFor[json.Marshaler](), reflect.TypeFor[encoding.TextMarshaler](), reflect.TypeFor[protoadapt.MessageV1](),
}

// Find returns a digest of the omitted data that can be compared, or "" if there is none, and the names of the other
// omitted fields. Digests are stored, so their form must not change.
func Find(value any) (digest string, uncompared []string) {
	var s search
	s.visit(reflect.ValueOf(value), "", 0)
	if len(s.parts) > 0 && s.values <= maxValues {
		slices.Sort(s.parts)
		digest = fmt.Sprintf("%x", sha256.Sum256([]byte(strings.Join(s.parts, "\n"))))
	}
	slices.Sort(s.uncompared)
	return digest, s.uncompared
}

type search struct {
	parts      []string
	uncompared []string
	values     int
}

func (s *search) visit(v reflect.Value, path string, depth int) {
	s.values++
	if !v.IsValid() || depth > maxDepth || s.values > maxValues || encodesItself(v) {
		return
	}
	switch v.Kind() {
	case reflect.Pointer, reflect.Interface:
		s.visit(v.Elem(), path, depth+1)
	case reflect.String:
		// JSON replaces each invalid byte by the same character.
		if !utf8.ValidString(v.String()) {
			s.parts = append(s.parts, path+"="+textOf(v))
		}
	case reflect.Slice, reflect.Array:
		if isScalar(v.Type().Elem()) {
			return
		}
		for i := range v.Len() {
			s.visit(v.Index(i), fmt.Sprint(path, "/", i), depth+1)
		}
	case reflect.Map:
		for key, element := range v.Seq2() {
			s.visit(element, path+"/"+nameOf(key), depth+1)
		}
	case reflect.Struct:
		s.visitStruct(v, path, depth)
	}
}

func (s *search) visitStruct(v reflect.Value, path string, depth int) {
	t := v.Type()
	if isLock(t) {
		return
	}
	fields := slices.Collect(t.Fields())
	// Within the value, a struct with pointers may be a connection or a context, whose numbers change.
	isData := !slices.ContainsFunc(fields, isVisible) && (path == "" || isPlain(t, nil))
	for i, field := range fields {
		switch {
		case isVisible(field):
			s.visit(v.Field(i), path+"/"+field.Name, depth+1)
		case field.Name == "_" || field.Type.Size() == 0 || isLock(field.Type) || field.Tag.Get("json") == "-":
		case isData && isPlain(field.Type, nil):
			s.parts = append(s.parts, path+"/"+field.Name+"="+textOf(v.Field(i)))
		default:
			if name := t.String() + "." + field.Name; !slices.Contains(s.uncompared, name) {
				s.uncompared = append(s.uncompared, name)
			}
		}
	}
}

// textOf describes a plain value without its methods, which may hide a secret.
func textOf(v reflect.Value) string {
	var items []string
	switch {
	case v.Kind() == reflect.String:
		return fmt.Sprintf("%+q", v.String())
	case v.Kind() == reflect.Bool:
		return fmt.Sprint(v.Bool())
	case v.CanInt():
		return fmt.Sprint(v.Int())
	case v.CanUint():
		return fmt.Sprint(v.Uint())
	case v.CanFloat():
		return fmt.Sprint(v.Float())
	case v.Kind() == reflect.Struct:
		for _, field := range v.Fields() {
			items = append(items, textOf(field))
		}
	case v.Kind() == reflect.Slice || v.Kind() == reflect.Array:
		for i := range v.Len() {
			items = append(items, textOf(v.Index(i)))
		}
	}
	return fmt.Sprint(items)
}

// nameOf describes the key of a map.
func nameOf(key reflect.Value) string {
	if isPlain(key.Type(), nil) {
		return textOf(key)
	}
	return ""
}

// isPlain reports whether a type has only texts and numbers, and does not contain itself or one of outer.
func isPlain(t reflect.Type, outer []reflect.Type) bool {
	switch {
	case isLock(t) || slices.Contains(outer, t):
		return false
	case t.Kind() == reflect.Slice || t.Kind() == reflect.Array:
		return isPlain(t.Elem(), append(outer, t))
	case t.Kind() == reflect.Struct:
		for field := range t.Fields() {
			if !isPlain(field.Type, append(outer, t)) {
				return false
			}
		}
		return true
	default:
		return t.Kind() == reflect.String || isScalar(t)
	}
}

func isScalar(t reflect.Type) bool {
	return t.Kind() >= reflect.Bool && t.Kind() <= reflect.Float64 && t.Kind() != reflect.Uintptr
}

func isLock(t reflect.Type) bool { return t.PkgPath() == "sync" || t.PkgPath() == "sync/atomic" }

// isVisible reports whether JSON has the field or, for an embedded struct, may have its fields.
func isVisible(field reflect.StructField) bool {
	t := field.Type
	if t.Kind() == reflect.Pointer {
		t = t.Elem()
	}
	return field.Tag.Get("json") != "-" && !isLock(t) && (field.IsExported() || field.Anonymous && t.Kind() == reflect.Struct)
}

func encodesItself(v reflect.Value) bool {
	return slices.ContainsFunc(selfEncoding, v.Type().Implements) ||
		v.CanAddr() && slices.ContainsFunc(selfEncoding, reflect.PointerTo(v.Type()).Implements)
}

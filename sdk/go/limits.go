package holdfast

import (
	"fmt"
	"slices"
	"time"
)

// Limits of the store.
const (
	minLease, maxLease         = 50 * time.Millisecond, time.Hour
	minRetention, maxRetention = time.Second, 400 * day
	maxWait                    = time.Minute
	maxBodyBytes               = 1 << 20
	maxHeaderLines             = 128
	maxHeaderBytes             = 32 << 10
	maxNameBytes               = 256 // Of an endpoint or a header.
	maxProductBytes            = 64
	maxCorrelationIDBytes      = 128
)

const (
	day = 24 * time.Hour

	defaultBodyBytes     = 256 << 10
	defaultWorkLimit     = 5 * time.Minute
	defaultRecordTimeout = 5 * time.Second
)

// within checks a setting whose zero value selects its default.
func within[T int | time.Duration](name string, value, least, most T) error {
	if value != 0 && (value < least || value > most) {
		return fmt.Errorf("holdfast: %s is %v: write %v to %v", name, value, least, most)
	}
	return nil
}

// oneOf is like within, for a choice.
func oneOf[T ~string](name string, value T, choices ...T) error {
	if value != "" && !slices.Contains(choices, value) {
		return fmt.Errorf("holdfast: %s is %q: write one of %q", name, value, choices)
	}
	return nil
}

func duration[T uint32 | uint64](ms T) time.Duration { return time.Duration(ms) * time.Millisecond }

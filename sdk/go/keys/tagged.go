package keys

import (
	"crypto/rand"
	"crypto/sha256"
	"encoding/binary"
	"encoding/hex"
	"fmt"
	"regexp"
	"strconv"
	"strings"
	"time"
)

var (
	homePattern = regexp.MustCompile(`^[a-z0-9]([a-z0-9-]{0,30}[a-z0-9])?$`)
	uuidPattern = regexp.MustCompile(`^[0-9a-f]{8}-[0-9a-f]{4}-7[0-9a-f]{3}-[89ab][0-9a-f]{3}-[0-9a-f]{12}$`)

	errHome = &Error{"tag_home",
		"home of a tagged key is not 1 to 32 of a-z, 0-9 and inner hyphens: use the home's exact name"}
)

// Tagged is a key that names its home.
type Tagged struct {
	Home      string
	MintEpoch uint64 // The epoch of the home when the key was made; 0 if it is unknown.
	uuid      [16]byte
}

// Mint makes a tagged key of an unknown epoch. The method MintKey of a client supplies time, randomness and epoch.
func Mint(home string, now time.Time, random [10]byte) (Tagged, error) {
	if !homePattern.MatchString(home) {
		return Tagged{}, errHome
	}
	if now.UnixMilli()>>48 != 0 {
		return Tagged{}, &Error{"mint_time", fmt.Sprintf("key time %v does not fit a uuid: check the clock", now)}
	}
	key := Tagged{Home: home}
	binary.BigEndian.PutUint64(key.uuid[:], uint64(now.UnixMilli())<<16)
	copy(key.uuid[6:], random[:])
	return key, nil
}

// String returns the key.
func (t Tagged) String() string {
	return fmt.Sprintf("%s%s.%d.%s", tagPrefix, t.Home, t.MintEpoch, formatUUID(t.uuid, 7))
}

// New returns a random UUID, as the key of a new operation.
func New() string {
	var uuid [16]byte
	rand.Read(uuid[:])
	return formatUUID(uuid, 4)
}

// Slot returns the number whose remainder by the number of partitions is the partition of a tenant's key.
func Slot(tenant, key string) uint64 {
	if tagged, _ := parseTag(unscoped(key)); tagged != nil {
		key = tagPrefix + tagged.Home + "." + formatUUID(tagged.uuid, 7)
	}
	sum := sha256.Sum256([]byte(tenant + "\x00" + key))
	return binary.BigEndian.Uint64(sum[:])
}

func formatUUID(id [16]byte, version byte) string {
	id[6], id[8] = id[6]&0x0f|version<<4, id[8]&0x3f|0x80
	return fmt.Sprintf("%x-%x-%x-%x-%x", id[:4], id[4:6], id[6:8], id[8:10], id[10:])
}

// parseTag returns nil for a key without a tag.
func parseTag(key string) (*Tagged, error) {
	if !strings.HasPrefix(key, tagPrefix) {
		return nil, nil
	}
	parts := strings.Split(key, ".")
	if len(parts) != 4 {
		return nil, &Error{"tag_parts", "key starts with hf1. but is not hf1.<home>.<mint epoch>.<uuid v7>: " +
			"mint it with the sdk, or use another prefix"}
	}
	if !homePattern.MatchString(parts[1]) {
		return nil, errHome
	}
	epoch, err := strconv.ParseUint(parts[2], 10, 64)
	if err != nil || strconv.FormatUint(epoch, 10) != parts[2] {
		return nil, &Error{"tag_mint_epoch", "mint epoch of a tagged key is not a decimal u64 without sign and " +
			"leading zeros: write 0 if it is unknown"}
	}
	uuid, err := hex.DecodeString(strings.ReplaceAll(parts[3], "-", ""))
	if err != nil || !uuidPattern.MatchString(parts[3]) {
		return nil, &Error{"tag_uuid",
			"uuid of a tagged key is not a lower-case hyphenated uuid of version 7: mint a new key"}
	}
	return &Tagged{parts[1], epoch, [16]byte(uuid)}, nil
}

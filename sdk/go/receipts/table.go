package receipts

import (
	"crypto/sha256"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"slices"
	"strings"

	"google.golang.org/protobuf/encoding/protowire"

	"holdfast.invalid/holdfast"
)

// Schema creates the table, which the packages of all languages share.
const Schema = `CREATE TABLE IF NOT EXISTS holdfast_receipts (
  tenant text NOT NULL,
  key text NOT NULL,
  fingerprint bytea NOT NULL,
  origin text NOT NULL,
  epoch numeric(20) NOT NULL,
  sequence numeric(20) NOT NULL,
  status smallint,
  headers jsonb,
  body bytea,
  written_at timestamptz NOT NULL DEFAULT now(),
  PRIMARY KEY (tenant, key, fingerprint)
)`

// Other sessions see the name while the transaction is open. lockSQL restores the application's own lock_timeout.
const labelSQL = `WITH own AS MATERIALIZED (SELECT current_setting('lock_timeout') AS timeout)
  SELECT timeout, set_config('application_name', $1, true), set_config('lock_timeout', '250ms', true) FROM own`

// Unlike a read, an upsert waits for an uncommitted row, and fails on one that its snapshot lacks.
const lockSQL = `INSERT INTO holdfast_receipts AS r (tenant, key, fingerprint, origin, epoch, sequence)
  VALUES ($1, $2, $3, $4, $5, $6)
  ON CONFLICT (tenant, key, fingerprint) DO UPDATE SET origin = $4, epoch = $5, sequence = $6, written_at = now()
  WHERE r.status IS NULL AND (r.origin <> $4 OR (r.epoch, r.sequence) <= ($5, $6))
  RETURNING set_config('lock_timeout', $7, true)`

// lockSQL for a transaction that runs the work. It seals the row: the epoch is raised above that of any grant. If the
// work commits before there is a receipt, the row therefore stops all later attempts and workers.
const enterSQL = `INSERT INTO holdfast_receipts AS r (tenant, key, fingerprint, origin, epoch, sequence)
  VALUES ($1, $2, $3, $4, $5 + 5e19, $6)
  ON CONFLICT (tenant, key, fingerprint) DO UPDATE SET origin = $4, epoch = $5 + 5e19, sequence = $6, written_at = now()
  WHERE r.status IS NULL AND r.epoch < 5e19 AND (r.origin <> $4 OR (r.epoch, r.sequence) <= ($5, $6))
  RETURNING set_config('lock_timeout', $7, true)`

// For work that has rolled the seal back, and may have written more afterwards.
const sealSQL = `INSERT INTO holdfast_receipts AS r (tenant, key, fingerprint, origin, epoch, sequence)
  VALUES ($1, $2, $3, $4, $5 + 5e19, $6)
  ON CONFLICT (tenant, key, fingerprint) DO UPDATE SET epoch = $5 + 5e19 WHERE r.status IS NULL RETURNING 1`

const isSealedSQL = `SELECT 1 FROM holdfast_receipts
  WHERE (tenant, key, fingerprint) = ($1, $2, $3) AND status IS NULL AND epoch >= 5e19`

// The name of a transaction ends with it.
const hasEndedSQL = `SELECT 1 WHERE current_setting('application_name') <> $1`

const readSQL = `SELECT status, headers::text, body FROM holdfast_receipts
  WHERE (tenant, key, fingerprint) = ($1, $2, $3) AND status IS NOT NULL`

// An UPDATE would take predicate locks, on which serializable transactions of different keys conflict.
const writeSQL = `INSERT INTO holdfast_receipts (tenant, key, fingerprint, origin, epoch, sequence)
  SELECT $1, $2, $3, $4, $5, $6 WHERE current_setting('application_name') = $7
  ON CONFLICT (tenant, key, fingerprint) DO UPDATE
  SET epoch = excluded.epoch, status = $8, headers = $9, body = $10 RETURNING 1`

// Ends the sessions that work on the same row, except those with a later token of the same origin.
const terminateSQL = `SELECT pg_terminate_backend(pid) FROM pg_stat_activity
  WHERE datname = current_database() AND left(application_name, 23) = left($1, 23)
  AND (left(application_name, 31) <> left($1, 31) OR application_name COLLATE "C" <= $1)`

// database/sql has no arrays, so lists of keys are joined by blanks, which no key has.
const oldKeysSQL = `SELECT coalesce(string_agg(key, ' ' ORDER BY key), '') FROM (SELECT DISTINCT key FROM holdfast_receipts
  WHERE tenant = $1 AND key > $2 AND written_at < now() - make_interval(secs => $3) ORDER BY key LIMIT 500) AS page`

const deleteOldSQL = `DELETE FROM holdfast_receipts WHERE ctid = ANY (ARRAY(SELECT ctid FROM holdfast_receipts
  WHERE tenant = $1 AND key = ANY (string_to_array($2, ' ')) AND written_at < now() - make_interval(secs => $3)
  FOR UPDATE SKIP LOCKED))`

// The format of a token, and field numbers of TokenClaims and Fingerprint.
const (
	tokenVersion, macBytes                                               = 1, 16
	homeField, regionField, fingerprintField, endpointField, digestField = 4, 5, 7, 8, 3
)

// row is what an attempt writes. Its token states the request and the origin, so no call of the store is needed.
type row struct {
	values   [6]any // Tenant, key, fingerprint, origin, epoch and sequence.
	label    string // Names its transactions: 23 characters for the row, 8 for the origin, 32 for the fencing token.
	endpoint string
	// reclaims makes a fence remove a borrowed receipt, which is that of other work.
}

func rowOf(a holdfast.Attempt) (row, error) {
	var claims []byte
	signed, err := base64.RawURLEncoding.DecodeString(a.Token[strings.LastIndexByte(a.Token, '.')+1:])
	if err == nil && len(signed) > macBytes && signed[0] == tokenVersion {
		claims = signed[1 : len(signed)-macBytes]
	}
	fingerprint, origin := field(field(claims, fingerprintField), digestField), string(field(claims, homeField))
	if len(fingerprint) == 0 || origin == "" {
		return row{}, errors.New("receipts: the token of the grant has an unknown format: update this module")
	}
	// Tokens grow within one home; those of local grants, within one region.
	if a.Fencing.Epoch == 0 {
		origin += "@" + string(field(claims, regionField))
	}
	name, place := sha256.Sum256(fmt.Appendf(nil, "%s %s %x", a.Tenant, a.Key, fingerprint)), sha256.Sum256([]byte(origin))
	return row{
		values:   [6]any{a.Tenant, a.Key, fingerprint, origin, fmt.Sprint(a.Fencing.Epoch), fmt.Sprint(a.Fencing.Sequence)},
		label:    fmt.Sprintf("holdfast %x%x%016x%016x", name[:7], place[:4], a.Fencing.Epoch, a.Fencing.Sequence),
		endpoint: string(field(claims, endpointField)),
	}, nil
}

// field returns a length-delimited field of a protobuf message, or nil.
func field(message []byte, wanted protowire.Number) []byte {
	for {
		number, kind, size := protowire.ConsumeField(message)
		if size < 0 {
			return nil
		}
		if number == wanted && kind == protowire.BytesType {
			_, _, tagSize := protowire.ConsumeTag(message)
			value, _ := protowire.ConsumeBytes(message[tagSize:])
			return value
		}
		message = message[size:]
	}
}

// encodeHeader returns a JSON list of [name, value], with one character for each byte of a value.
func encodeHeader(header http.Header) string {
	lines := [][2]string{}
	for _, name := range slices.Sorted(maps.Keys(header)) {
		for _, value := range header[name] {
			var latin1 []rune
			for _, b := range []byte(value) {
				latin1 = append(latin1, rune(b))
			}
			lines = append(lines, [2]string{strings.ToLower(name), string(latin1)})
		}
	}
	encoded, _ := json.Marshal(lines) // Texts always have an encoding.
	return string(encoded)
}

func decodeHeader(encoded string) (http.Header, error) {
	var lines [][2]string
	if err := json.Unmarshal([]byte(encoded), &lines); err != nil {
		return nil, fmt.Errorf("receipts: reading the headers of a receipt: %w", err)
	}
	header := http.Header{}
	for _, line := range lines {
		var value []byte
		for _, r := range line[1] {
			value = append(value, byte(r))
		}
		header.Add(line[0], string(value))
	}
	return header, nil
}

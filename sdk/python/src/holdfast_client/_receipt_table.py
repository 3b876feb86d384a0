"""The table of receipts: its statements, and the row of a grant. The TypeScript package has the same ones."""

import base64
import hashlib
from collections.abc import Iterator

from .execution import GrantFacts

SCHEMA = """CREATE TABLE IF NOT EXISTS holdfast_receipts (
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
)"""

# Other sessions see the name while the transaction is open. LOCK restores the application's own lock_timeout.
LABEL = """WITH own AS MATERIALIZED (SELECT current_setting('lock_timeout') AS timeout)
  SELECT timeout, set_config('application_name', $1, true), set_config('lock_timeout', '250ms', true) FROM own"""

# Unlike a read, an upsert waits for an uncommitted row, and fails on one that its snapshot lacks.
LOCK = """INSERT INTO holdfast_receipts AS r (tenant, key, fingerprint, origin, epoch, sequence)
  VALUES ($1, $2, $3, $4, $5, $6)
  ON CONFLICT (tenant, key, fingerprint) DO UPDATE SET origin = $4, epoch = $5, sequence = $6, written_at = now()
  WHERE r.status IS NULL AND (r.origin <> $4 OR (r.epoch, r.sequence) <= ($5, $6))
  RETURNING set_config('lock_timeout', $7, true)"""

# LOCK for a transaction that runs the work. It seals the row: the epoch is raised above that of any grant. If the work
# commits before there is a receipt, the row therefore stops all later attempts and workers.
ENTER = """INSERT INTO holdfast_receipts AS r (tenant, key, fingerprint, origin, epoch, sequence)
  VALUES ($1, $2, $3, $4, $5 + 5e19, $6)
  ON CONFLICT (tenant, key, fingerprint) DO UPDATE SET origin = $4, epoch = $5 + 5e19, sequence = $6, written_at = now()
  WHERE r.status IS NULL AND r.epoch < 5e19 AND (r.origin <> $4 OR (r.epoch, r.sequence) <= ($5, $6))
  RETURNING set_config('lock_timeout', $7, true)"""

# For work that has rolled the seal back, and may have written more afterwards.
SEAL = """INSERT INTO holdfast_receipts AS r (tenant, key, fingerprint, origin, epoch, sequence)
  VALUES ($1, $2, $3, $4, $5 + 5e19, $6)
  ON CONFLICT (tenant, key, fingerprint) DO UPDATE SET epoch = $5 + 5e19 WHERE r.status IS NULL RETURNING 1"""

IS_SEALED = """SELECT 1 FROM holdfast_receipts
  WHERE (tenant, key, fingerprint) = ($1, $2, $3) AND status IS NULL AND epoch >= 5e19"""

# The name of a transaction ends with it.
HAS_ENDED = """SELECT 1 WHERE current_setting('application_name') <> $1"""

READ = """SELECT status, headers::text, body FROM holdfast_receipts
  WHERE (tenant, key, fingerprint) = ($1, $2, $3) AND status IS NOT NULL"""

# An UPDATE would take predicate locks, on which serializable transactions of different keys conflict.
WRITE = """INSERT INTO holdfast_receipts (tenant, key, fingerprint, origin, epoch, sequence)
  SELECT $1, $2, $3, $4, $5, $6 WHERE current_setting('application_name') = $7
  ON CONFLICT (tenant, key, fingerprint) DO UPDATE
  SET epoch = excluded.epoch, status = $8, headers = $9, body = $10 RETURNING 1"""

# Finds the receipt of this attempt. PostgreSQL may turn a COMMIT into a rollback, which an ORM does not report.
# Only TypeScript sends it. In Python the rights to read may end with the caller's transaction: see `commit_proof`.
IS_COMMITTED = """SELECT 1 FROM holdfast_receipts
  WHERE (tenant, key, fingerprint, epoch, sequence) = ($1, $2, $3, $5, $6)
  AND split_part(origin, ' ', 1) = $4 AND status IS NOT NULL"""

# Ends the sessions that work on the same row, except those with a later token of the same origin.
TERMINATE = """SELECT pg_terminate_backend(pid) FROM pg_stat_activity
  WHERE datname = current_database() AND left(application_name, 23) = left($1, 23)
  AND (left(application_name, 31) <> left($1, 31) OR application_name COLLATE "C" <= $1)"""

LIST_OLD = """SELECT DISTINCT key FROM holdfast_receipts
  WHERE tenant = $1 AND key > $2 AND written_at < now() - make_interval(secs => $3) ORDER BY key LIMIT 500"""

DELETE_OLD = """DELETE FROM holdfast_receipts WHERE ctid = ANY (ARRAY(SELECT ctid FROM holdfast_receipts
  WHERE tenant = $1 AND key = ANY ($2) AND written_at < now() - make_interval(secs => $3) FOR UPDATE SKIP LOCKED))
  RETURNING 1"""

# Field numbers of `TokenClaims` and `Fingerprint`.
_HOME, _REGION, _FINGERPRINT, _ENDPOINT, _DIGEST = 4, 5, 7, 8, 3
_MAC_BYTES = 16


class Row:
    """What a grant writes. Its token states the request and the origin, so no call of the store is needed.

    Attributes:
        values: Tenant, key, fingerprint, origin, epoch and sequence.
        label: The name of its transactions: 23 characters for the row, 8 for the origin, 32 for the fencing token.
    """

    def __init__(self, grant: GrantFacts) -> None:
        signed = base64.urlsafe_b64decode(grant.token.rpartition(".")[2] + "==")
        if signed[:1] != b"\x01":
            raise ValueError("the token of the grant has an unknown format: upgrade holdfast-client")
        claims, (epoch, sequence) = _fields(signed[1:-_MAC_BYTES]), grant.fencing
        fingerprint = _fields(claims[_FINGERPRINT])[_DIGEST]
        # Tokens grow within one home; those of `local` grants, within one region.
        origin = (claims[_HOME] if epoch else claims[_HOME] + b"@" + claims[_REGION]).decode()
        name = _sha256(f"{grant.tenant} {grant.key} {fingerprint.hex()}")
        self.endpoint = claims[_ENDPOINT].decode()
        self.values = (grant.tenant, grant.key, fingerprint, origin, str(epoch), str(sequence))
        self.label = f"holdfast {name[:14]}{_sha256(origin)[:8]}{epoch:016x}{sequence:016x}"


def _sha256(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()


def _fields(message: bytes) -> dict[int, bytes]:
    """Returns the length-delimited fields of a protobuf message whose other fields are varints."""
    fields, rest = dict[int, bytes](), iter(message)
    while tag := _varint(rest):
        number = _varint(rest)
        if tag & 7 == 2:
            fields[tag >> 3] = bytes(next(rest) for _ in range(number))
    return fields


def _varint(rest: Iterator[int]) -> int:
    byte = next(rest, 0)
    return byte if byte < 128 else byte - 128 + 128 * _varint(rest)

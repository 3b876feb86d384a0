"""Finds out whether a receipt was committed, when the commit is up to the application.

An ORM reports a success although PostgreSQL has turned the COMMIT into a rollback, or a savepoint has undone the
receipt. Reading the row again does not settle that: `SET LOCAL` ends with the transaction, and with it the role, the
`search_path` or the setting for row-level security that made the row visible. So the proof is the status of the
subtransaction that wrote the row, which any role can read on any connection.
"""

from .._receipt_table import WRITE
from .database import Database

IS_COMMITTED = "SELECT 1 WHERE txid_status($1) = 'committed'"
# The id of no transaction. Its status is null.
NEVER_COMMITTED = 0

# An INSERT cannot return `xmin` from a view or a partitioned table, or with rights on single columns.
_TRANSACTION = """SELECT txid_current(), EXISTS (SELECT FROM pg_class
  WHERE oid = to_regclass('holdfast_receipts') AND relkind = 'r' AND has_table_privilege(oid, 'SELECT'))"""

# Each open subtransaction locks its own id. This is the second choice, because it lists all locks of the server.
_OPEN_IDS = "SELECT transactionid::text FROM pg_locks WHERE pid = pg_backend_pid() AND locktype = 'transactionid'"


async def write(database: Database, *values: object) -> int | None:
    """Runs `WRITE`. Returns the id to pass to `IS_COMMITTED`, or `None` if no receipt was written."""
    [(outermost, has_xmin)] = await database.query(_TRANSACTION)
    rows = await database.query(WRITE.replace("RETURNING 1", "RETURNING xmin::text") if has_xmin else WRITE, *values)
    if not rows:
        return None
    ids = rows if has_xmin else await database.query(_OPEN_IDS)
    # These ids have 32 bits and wrap around, and `txid_status` takes 64. A subtransaction's id follows its parent's.
    return outermost + max((int(short) - outermost) % 2**32 for (short,) in ids)

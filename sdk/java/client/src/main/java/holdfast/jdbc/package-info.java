/** Receipts: a response is committed in the PostgreSQL transaction of its effect. */
package holdfast.jdbc;

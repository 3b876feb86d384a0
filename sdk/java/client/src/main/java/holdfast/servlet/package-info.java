/** The {@link holdfast.servlet.IdempotencyFilter} for Servlet 6.1, with the behaviour of the tower layer. */
package holdfast.servlet;

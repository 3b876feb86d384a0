/** Holdfast for Spring Boot: set {@code holdfast.nodes}, and requests with a key are protected. */
package holdfast.spring;

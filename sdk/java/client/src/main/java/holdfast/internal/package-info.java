/** What the other packages share. It is no API, and may change with any version. */
package holdfast.internal;

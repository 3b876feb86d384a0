/** The client of a Holdfast store. {@link holdfast.HoldfastClient} is the entry point. */
package holdfast;

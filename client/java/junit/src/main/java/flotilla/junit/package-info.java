/** A cluster for your tests. Begin with {@link flotilla.junit.FlotillaExtension}. */
package flotilla.junit;

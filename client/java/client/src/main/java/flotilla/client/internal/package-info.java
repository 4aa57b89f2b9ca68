/**
 * Routing, retries and connections. This package is not API, and can change in any version.
 *
 * <ol>
 * <li>{@code Core} passes a user's call through {@code Admission} to the {@code Loop}. The next steps run there.
 * <li>A {@code Call} asks the {@code Router} for a {@code Route} and a {@code Store}.
 * <li>The store's {@code KvStream} sends it in a {@code Batch} with other calls of the same region.
 * <li>The call takes the response, or decides on a retry. The {@code Sweeper} ends it at its deadline.
 * <li>A thread of {@code Callbacks} completes the user's {@code Reply}.
 * </ol>
 */
package flotilla.client.internal;

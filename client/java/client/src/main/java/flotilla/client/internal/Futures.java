package flotilla.client.internal;

import flotilla.client.FlotillaException;
import flotilla.client.NotAppliedException;
import flotilla.client.UnavailableException;
import flotilla.client.UnknownOutcomeException;
import java.util.ArrayList;
import java.util.Collection;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.concurrent.ExecutionException;
import java.util.function.Function;
import java.util.function.Predicate;
import java.util.function.Supplier;

/** What the futures of Java 8 lack. */
public final class Futures {
    private Futures() {
    }

    public static <T> CompletableFuture<T> of(T value) {
        return CompletableFuture.completedFuture(value);
    }

    public static <T> CompletableFuture<T> failed(Throwable error) {
        CompletableFuture<T> result = new CompletableFuture<>();
        result.completeExceptionally(error);
        return result;
    }

    /** Puts an exception of the operation's start into the future. */
    public static <T> CompletableFuture<T> start(Supplier<CompletableFuture<T>> operation) {
        try {
            return operation.get();
        } catch (Throwable error) {
            return failed(error);
        }
    }

    public static Throwable cause(Throwable error) {
        return error instanceof CompletionException && error.getCause() != null ? error.getCause() : error;
    }

    /** Whether an outage explains the error. */
    public static boolean isOutage(Throwable error) {
        return cause(error) instanceof UnavailableException || cause(error) instanceof UnknownOutcomeException;
    }

    public static <T> void forward(CompletableFuture<T> from, CompletableFuture<T> to) {
        from.whenComplete((value, error) -> {
            if (error == null) {
                to.complete(value);
            } else {
                to.completeExceptionally(cause(error));
            }
        });
    }

    /** Continues with the fallback after the errors that {@code handles} accepts. */
    public static <T> CompletableFuture<T> recover(
        CompletableFuture<T> first, Predicate<Throwable> handles, Function<Throwable, CompletableFuture<T>> fallback) {
        return first
            .handle((value, error) -> error != null && handles.test(cause(error)) ? fallback.apply(cause(error)) : first)
            .thenCompose(next -> next);
    }

    /** Starts an operation for each item, and ends when all have ended. */
    public static <S, T> CompletableFuture<List<T>> each(Collection<S> items, Function<S, CompletableFuture<T>> operation) {
        List<CompletableFuture<T>> all = map(items, operation);
        return CompletableFuture.allOf(all.toArray(new CompletableFuture<?>[0]))
            .thenApply(done -> map(all, CompletableFuture::join));
    }

    public static <S, T> List<T> map(Collection<S> items, Function<S, T> function) {
        List<T> mapped = new ArrayList<>(items.size());
        items.forEach(item -> mapped.add(function.apply(item)));
        return mapped;
    }

    /** Blocks, and throws the future's exception. An interrupt cancels the future, and stays set. */
    public static <T> T await(CompletableFuture<T> future) {
        try {
            return future.get();
        } catch (InterruptedException interrupt) {
            Thread.currentThread().interrupt();
            if (!future.cancel(false)) {
                return await(future);
            }
            throw new UnknownOutcomeException("the thread was interrupted while it waited for a call");
        } catch (ExecutionException failure) {
            Throwable cause = failure.getCause();
            throw cause instanceof RuntimeException ? forCaller((RuntimeException) cause) : new CompletionException(cause);
        }
    }

    /** A copy of an exception of the client with this thread's stack trace. Other calls may share the original. */
    public static RuntimeException forCaller(RuntimeException error) {
        if (!(error instanceof FlotillaException)) {
            return error;
        }
        try {
            RuntimeException copy = error.getClass().getConstructor(String.class).newInstance(error.getMessage());
            copy.initCause(error.getCause());
            copy.fillInStackTrace();
            return copy;
        } catch (ReflectiveOperationException | IllegalStateException foreignSubclass) {
            return error;
        }
    }

    /** Wraps an unexpected error of a task that only reads. */
    public static FlotillaException asClientError(Throwable error) {
        if (cause(error) instanceof FlotillaException) {
            return (FlotillaException) cause(error);
        }
        FlotillaException wrapped = new NotAppliedException(cause(error).toString());
        wrapped.initCause(cause(error));
        return wrapped;
    }
}

package flotilla.tests;

import java.lang.reflect.Field;

/** Reaches parts of the client whose states a server cannot cause on demand. */
final class Internals {
    private Internals() {
    }

    static <T> T field(Object owner, String name, Class<T> type) throws ReflectiveOperationException {
        Field field = owner.getClass().getDeclaredField(name);
        field.setAccessible(true);
        return type.cast(field.get(owner));
    }
}

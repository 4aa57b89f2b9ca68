package flotilla.tests;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.io.BufferedReader;
import java.io.InputStream;
import java.io.InputStreamReader;
import java.nio.charset.StandardCharsets;
import java.nio.file.Path;
import java.nio.file.Paths;
import java.util.Collections;
import java.util.Set;
import java.util.stream.Collectors;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;

/** Programs that were compiled against the jars of a release link with these jars. */
class ReleasedSignaturesTest {
    @ParameterizedTest
    @ValueSource(strings = "0.4")
    void theJarsKeepTheirPublicSignatures(String version) throws Exception {
        Path classes = Paths.get(getClass().getProtectionDomain().getCodeSource().getLocation().toURI());
        Set<String> present = Signatures.ofJars(classes.resolve("../.."));
        try (InputStream list = getClass().getResourceAsStream("/signatures/" + version)) {
            Set<String> released =
                new BufferedReader(new InputStreamReader(list, StandardCharsets.UTF_8)).lines().collect(Collectors.toSet());
            assertTrue(released.size() > 500);
            assertEquals(Collections.emptySet(), Signatures.breaking(released, present));
        }
    }

    @Test
    void aChangedMethodAndANewAbstractOneBreakPrograms() {
        String kept = "public abstract int size();\n";
        Set<String> released = listener(kept);
        assertEquals(0, Signatures.breaking(released, listener(kept + "public default void stop();\n")).size());
        assertEquals(1, Signatures.breaking(released, listener(kept + "public abstract void stop();\n")).size());
        assertEquals(1, Signatures.breaking(released, listener("public default long size();\n")).size());
    }

    private static Set<String> listener(String methods) {
        return Signatures.parse("public interface Listener {\n" + methods + "}");
    }
}

package flotilla.tests;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertTrue;

import com.google.gson.JsonElement;
import com.google.gson.JsonObject;
import com.google.gson.JsonParser;
import flotilla.client.internal.Detector;
import flotilla.client.internal.Futures;
import java.io.IOException;
import java.io.Reader;
import java.nio.file.Files;
import java.nio.file.Paths;
import java.util.List;
import org.junit.jupiter.api.DynamicTest;
import org.junit.jupiter.api.TestFactory;

/** The table that the failure detectors of all clients pass. The README of the clients' suite describes it. */
class DetectorTest {
    @TestFactory
    List<DynamicTest> theSharedCases() throws IOException {
        try (Reader file = Files.newBufferedReader(Paths.get(System.getProperty("flotilla.suite"), "detector_cases.json"))) {
            List<JsonElement> cases = JsonParser.parseReader(file).getAsJsonArray().asList();
            assertFalse(cases.isEmpty());
            return Futures.map(cases, each -> DynamicTest.dynamicTest(each.getAsJsonObject().get("name").getAsString(),
                () -> each.getAsJsonObject().getAsJsonArray("steps").forEach(new Run()::step)));
        }
    }

    /** Asks the detector as a store's stream does. */
    private static final class Run {
        private final Detector detector = new Detector("direct");
        private Long sentAt;

        void step(JsonElement element) {
            JsonObject step = element.getAsJsonObject();
            long now = step.remove("at").getAsLong();
            String event = step.remove("event").getAsString();
            boolean probe = false;
            boolean givesUp = false;
            switch (event) {
                case "send":
                    sentAt = now;
                    break;
                case "answer":
                    sentAt = null;
                    detector.onAnswer();
                    break;
                case "fail":
                    detector.onFailure();
                    break;
                case "tick":
                    long silentMs = sentAt == null ? 0 : now - sentAt;
                    probe = (Detector.isLate(silentMs) || !detector.isDirect()) && detector.startProbe(now);
                    detector.onSilence(now, silentMs);
                    givesUp = detector.givesUp(now, silentMs, false, 0);
                    sentAt = givesUp ? null : sentAt;
                    break;
                default:
                    assertTrue(event.matches("probe_(direct|relay|none)"), event);
                    detector.endProbe(now, event.equals("probe_none") ? null : event.substring("probe_".length()));
            }
            JsonObject decided = new JsonObject();
            decided.addProperty("probe", probe);
            decided.addProperty("give_up", givesUp);
            decided.addProperty("way", detector.server());
            decided.addProperty("suspect", detector.isSuspect());
            step.keySet().forEach(field -> assertEquals(step.get(field), decided.get(field), field + " at " + now));
        }
    }
}

import static java.nio.charset.StandardCharsets.UTF_8;
import static java.util.concurrent.TimeUnit.SECONDS;

import org.apache.bookkeeper.client.BookKeeper;
import org.apache.bookkeeper.client.BookKeeper.DigestType;
import org.apache.bookkeeper.conf.ClientConfiguration;
import org.apache.pulsar.metadata.api.MetadataStoreConfig;
import org.apache.pulsar.metadata.api.extended.MetadataStoreExtended;
import org.apache.pulsar.metadata.coordination.impl.CoordinationServiceImpl;

/**
 * Writes and reads ledgers, with the id generators of Pulsar. Its argument is the URL of the metadata store. Each command
 * has its own connection. {@code write TEXT} answers the id of a new ledger, {@code read ID} its text, and
 * {@code producer} the number for a producer's name.
 */
public final class Ledgers {
    private static final byte[] NO_PASSWORD = new byte[0];

    public static void main(String[] arguments) throws Exception {
        System.setProperty("bookkeeper.metadata.client.drivers", "org.apache.pulsar.metadata.bookkeeper.PulsarMetadataClientDriver");
        Commands.serve(words -> words[0].equals("producer") ? producer(arguments[0]) : ledger(arguments[0], words));
    }

    private static String producer(String url) throws Exception {
        try (var store = MetadataStoreExtended.create(url, MetadataStoreConfig.builder().build());
                var coordination = new CoordinationServiceImpl(store)) {
            return coordination.getNextCounterValue("/counters/producer-name").get(60, SECONDS).toString();
        }
    }

    private static String ledger(String url, String[] words) throws Exception {
        var settings = new ClientConfiguration();
        settings.setMetadataServiceUri("metadata-store:" + url);
        try (var client = new BookKeeper(settings)) {
            if (words[0].equals("read")) {
                try (var ledger = client.openLedger(Long.parseLong(words[1]), DigestType.CRC32, NO_PASSWORD)) {
                    return new String(ledger.readEntries(0, 0).nextElement().getEntry(), UTF_8);
                }
            }
            try (var ledger = client.createLedger(1, 1, DigestType.CRC32, NO_PASSWORD)) {
                ledger.addEntry(words[1].getBytes(UTF_8));
                return Long.toString(ledger.getId());
            }
        }
    }
}

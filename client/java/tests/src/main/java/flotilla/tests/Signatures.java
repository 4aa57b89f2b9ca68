package flotilla.tests;

import java.nio.file.Path;
import java.nio.file.Paths;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;
import java.util.Set;
import java.util.TreeSet;
import java.util.jar.JarFile;

/**
 * The public signatures of the jars, as lines of the form {@code CLASS: DECLARATION}. Generated classes have only their
 * names here, because their members follow from the proto files.
 */
final class Signatures {
    private static final String WRITTEN = "flotilla\\.(client|client\\.mq|rheakv|rocketmq)\\.[^.]+";
    private static final String GENERATED = "flotilla\\.(kv|mq)\\.v1\\.[^.$]+";

    private Signatures() {
    }

    /** Prints the list for a new release. The argument is the directory of its jars. */
    public static void main(String[] arguments) throws Exception {
        ofJars(Paths.get(arguments[0]).toAbsolutePath()).forEach(System.out::println);
    }

    static Set<String> ofJars(Path directory) throws Exception {
        Set<String> classes = new TreeSet<>();
        List<String> jars = new ArrayList<>();
        for (String name : Arrays.asList("client", "rheakv", "rocketmq-auth")) {
            try (JarFile jar = new JarFile(directory.resolve("flotilla-" + name + ".jar").toFile())) {
                jars.add(jar.getName());
                jar.stream().filter(entry -> entry.getName().endsWith(".class"))
                    .forEach(entry -> classes.add(entry.getName().replace(".class", "").replace('/', '.')));
            }
        }
        // Unlike reflection, javap does not need the libraries of RocketMQ.
        List<String> command = new ArrayList<>(Arrays.asList("javap", "-protected", "-cp", String.join(":", jars)));
        classes.stream().filter(name -> name.matches(WRITTEN)).forEach(command::add);
        try (Processes processes = new Processes()) {
            Set<String> lines = parse(processes.run(Processes.PATIENCE, command));
            lines.removeIf(line -> line.contains("flotilla.client.internal."));
            classes.stream().filter(name -> name.matches(GENERATED)).forEach(name -> lines.add(name + ": generated"));
            return lines;
        }
    }

    /** Each supertype gets its own line, so that a class can gain an interface. */
    static Set<String> parse(String javap) {
        Set<String> lines = new TreeSet<>();
        String owner = null;
        for (String line : javap.replace("synchronized ", "").split("\n")) {
            if (line.startsWith("public ")) {
                String[] parts = line.replace(" {", "").split("( extends | implements |, ?)(?![^<]*>)");
                owner = parts[0].replaceAll(".*(class|interface) |<.*", "");
                lines.add(owner + ": " + parts[0]);
                for (int index = 1; index < parts.length; index++) {
                    lines.add(owner + ": is " + parts[index]);
                }
            } else if (line.equals("}")) {
                owner = null;
            } else if (owner != null) {
                lines.add(owner + ": " + line.trim());
            }
        }
        return lines;
    }

    /** The released lines that are gone, and the abstract methods that released types have gained. */
    static Set<String> breaking(Set<String> released, Set<String> present) {
        Set<String> lines = new TreeSet<>(released);
        lines.removeAll(present);
        for (String line : present) {
            String owner = line.substring(0, line.indexOf(' '));
            if (line.contains(" abstract ") && !released.contains(line)
                && released.stream().anyMatch(old -> old.startsWith(owner))) {
                lines.add(line);
            }
        }
        return lines;
    }
}

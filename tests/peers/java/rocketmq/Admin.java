import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.lang.reflect.Field;
import java.util.List;
import org.apache.rocketmq.tools.command.MQAdminStartup;

/**
 * Runs each line of standard input as a command of mqadmin, which saves the seconds of a new JVM. What it prints,
 * errors too, is followed by a line of four dashes.
 */
public class Admin {
    public static void main(String[] args) throws IOException, IllegalAccessException {
        System.setErr(System.out);
        BufferedReader input = new BufferedReader(new InputStreamReader(System.in));
        for (String line; (line = input.readLine()) != null; ) {
            MQAdminStartup.main0(line.split(" "), Signer.fromProperties(false));
            forgetCommands();
            System.out.println("\n----");
        }
        Runtime.getRuntime().halt(0);
    }

    /** A command such as sendMessage keeps its closed client. The name of the list differs between releases. */
    private static void forgetCommands() throws IllegalAccessException {
        for (Field field : MQAdminStartup.class.getDeclaredFields()) {
            if (field.getType() == List.class) {
                field.setAccessible(true);
                ((List<?>) field.get(null)).clear();
            }
        }
    }
}

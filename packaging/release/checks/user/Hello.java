import flotilla.client.Client;

/** Needs nothing but one jar that contains the client. */
public class Hello {
    public static void main(String[] args) throws Exception {
        try (Client client = Client.connect(args[0])) {
            client.put("greeting", "hello").get();
            System.out.println(client.blocking().get("greeting").get().valueUtf8());
        }
    }
}

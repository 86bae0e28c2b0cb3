import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.io.PrintWriter;
import java.net.InetAddress;
import java.net.ServerSocket;
import java.net.Socket;
import java.util.Collection;
import java.util.HashMap;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.Objects;
import java.util.stream.Collectors;

/** Calls the Java libraries for tests/clients/faults, where drivers.py describes the protocol. */
public final class Driver {
    private static final Map<String, Client> CLIENTS = new HashMap<>();

    public static void main(String[] args) throws IOException {
        try (var listener = new ServerSocket(Integer.parseInt(args[0]), 1024, InetAddress.getLoopbackAddress())) {
            while (true) {
                Socket socket = listener.accept();
                new Thread(() -> serve(socket)).start();
            }
        }
    }

    private static void serve(Socket socket) {
        try (socket) {
            var requests = new BufferedReader(new InputStreamReader(socket.getInputStream()));
            var replies = new PrintWriter(socket.getOutputStream(), true);
            Client client = null;
            for (String line = requests.readLine(); line != null; line = requests.readLine()) {
                try {
                    if (client == null) {
                        client = open(line);
                        replies.println("+" + text(client.operations.keySet()));
                    } else {
                        String[] words = line.split(" ", -1);
                        replies.println("+" + text(client.operations.get(words[0]).call(words[1], words[2])));
                    }
                } catch (Exception error) {
                    replies.println(("-" + error + ", caused by " + error.getCause()).replaceAll("\\s+", " "));
                }
            }
        } catch (IOException error) {
            error.printStackTrace();
        }
    }

    private static synchronized Client open(String line) throws Exception {
        if (!CLIENTS.containsKey(line)) {
            List<String> words = List.of(line.split(" "));
            var mode = Client.Mode.valueOf(words.get(1).toUpperCase(Locale.ROOT));
            CLIENTS.put(line, connect(words.get(0), mode, words.subList(3, words.size())));
        }
        return CLIENTS.get(line);
    }

    private static Client connect(String library, Client.Mode mode, List<String> addresses) throws Exception {
        return switch (library) {
            case "lettuce" -> new WithLettuce(mode, addresses);
            case "jedis" -> new WithJedis(mode, addresses);
            case "redisson" -> new WithRedisson(mode, addresses);
            case "xmemcached" -> new WithXmemcached(mode, addresses);
            default -> throw new IllegalArgumentException("no such library: " + library);
        };
    }

    private static String text(Object result) {
        if (result instanceof Collection<?> items) {
            return items.stream().map(String::valueOf).collect(Collectors.joining(" "));
        }
        return Objects.toString(result, "");
    }
}

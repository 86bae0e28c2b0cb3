import java.time.Instant;
import java.util.Map;
import java.util.Objects;
import java.util.TreeMap;
import java.util.concurrent.Callable;
import java.util.concurrent.ConcurrentHashMap;

/** A connected library, and the operations that it offers to the workloads. */
abstract class Client {
    enum Mode { BALANCED, SENTINEL, CLUSTER, TEXT, BINARY }

    interface Operation {
        Object call(String key, String value) throws Exception;
    }

    interface Action {
        void run(String key, String value) throws Exception;
    }

    static final String MASTER = "mymaster";
    /** How long a lock lasts; the same as in workloads.py. */
    static final int LEASE_S = 8;
    static final String RELEASE = "return redis.call('get', KEYS[1]) == ARGV[1] and redis.call('del', KEYS[1]) or 0";

    final Map<String, Operation> operations = new TreeMap<>();
    /** The latest message of each channel. */
    final Map<String, String> heard = new ConcurrentHashMap<>();

    final void offer(String name, Operation operation) {
        operations.put(name, operation);
    }

    final void offerAction(String name, Action action) {
        offer(name, (key, value) -> {
            action.run(key, value);
            return null;
        });
    }

    final void offerTopic(String name, Action subscribe, Action publish) {
        offerAction(name + ".subscribe", subscribe);
        offerAction(name + ".publish", publish);
        offer(name + ".heard", (channel, none) -> heard.get(channel));
    }

    static void expect(String what, Object expected, Object got) {
        if (!Objects.equals(expected, got)) {
            throw new IllegalStateException(what + ": expected " + expected + ", got " + got);
        }
    }

    static void eventually(String what, Callable<Boolean> holds) throws Exception {
        Instant until = Instant.now().plusSeconds(40);
        while (!holds.call()) {
            if (Instant.now().isAfter(until)) {
                throw new IllegalStateException("never: " + what);
            }
            Thread.sleep(100);
        }
    }
}

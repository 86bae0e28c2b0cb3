import java.io.IOException;
import java.util.List;
import java.util.Map;
import net.rubyeye.xmemcached.MemcachedClient;
import net.rubyeye.xmemcached.XMemcachedClientBuilder;
import net.rubyeye.xmemcached.command.BinaryCommandFactory;

/** xmemcached, in either of memcached's protocols. */
final class WithXmemcached extends Client {
    private final MemcachedClient memcached;

    WithXmemcached(Mode mode, List<String> addresses) throws IOException {
        var builder = new XMemcachedClientBuilder(addresses.get(0));
        if (mode == Mode.BINARY) {
            builder.setCommandFactory(new BinaryCommandFactory());
        }
        memcached = builder.build();
        offerAction("strings.set", (key, value) -> expect("set", true, memcached.set(key, 0, value)));
        offer("strings.get", (key, none) -> memcached.get(key));
        offer("counter.next", (key, none) -> memcached.incr(key, 1, 1));
        offer("add.hold", (key, none) -> memcached.add(key, 0, "held"));
        offerAction("check", (prefix, none) -> check(prefix));
    }

    private void check(String prefix) throws Exception {
        String key = prefix + "text";
        expect("replace of a missing key", false, memcached.replace(key, 0, "b"));
        expect("add", true, memcached.add(key, 0, "b"));
        memcached.append(key, "c");
        memcached.prepend(key, "a");
        var read = memcached.gets(key);
        expect("gets", "abc", read.getValue());
        expect("cas", true, memcached.cas(key, 0, "d", read.getCas()));
        expect("an outdated cas", false, memcached.cas(key, 0, "e", read.getCas()));

        // Flags tell the types apart, and mark the long value as compressed.
        Map<String, Object> values = Map.of(prefix + 1, 7L, prefix + 2, List.of("x"), prefix + 3, "y".repeat(100_000));
        for (var entry : values.entrySet()) {
            memcached.setWithNoReply(entry.getKey(), 0, entry.getValue());
        }
        expect("a multi-get", true, values.equals(memcached.get(List.of(prefix + 1, prefix + 2, prefix + 3, prefix + 4))));
        expect("delete", List.of(true, false), List.of(memcached.delete(prefix + 1), memcached.delete(prefix + 1)));

        expect("stats", true, memcached.getStats().values().iterator().next().containsKey("curr_items"));
        expect("touch", true, memcached.touch(key, 1));
        eventually("the key expires", () -> memcached.get(key) == null);
    }
}

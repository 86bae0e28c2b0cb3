import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.Executors;
import java.util.concurrent.TimeUnit;
import java.util.stream.Collectors;
import redis.clients.jedis.DefaultJedisClientConfig;
import redis.clients.jedis.HostAndPort;
import redis.clients.jedis.JedisPubSub;
import redis.clients.jedis.RedisClient;
import redis.clients.jedis.RedisClusterClient;
import redis.clients.jedis.RedisSentinelClient;
import redis.clients.jedis.UnifiedJedis;
import redis.clients.jedis.args.ListDirection;
import redis.clients.jedis.builders.AbstractClientBuilder;
import redis.clients.jedis.csc.CacheConfig;
import redis.clients.jedis.exceptions.JedisException;
import redis.clients.jedis.params.SetParams;

/** Jedis, without and with its cache. */
final class WithJedis extends Client {
    private final UnifiedJedis redis;
    private final UnifiedJedis caching;

    WithJedis(Mode mode, List<String> addresses) {
        redis = builder(mode, addresses).build();
        caching = builder(mode, addresses).cacheConfig(CacheConfig.builder().build()).build();
        offer("strings.set", redis::set);
        offer("strings.get", (key, none) -> redis.get(key));
        offer("cache.cached", (key, none) -> caching.get(key));
        offer("lock.lock", (key, token) -> redis.set(key, token, new SetParams().nx().ex(LEASE_S)) != null);
        offer("lock.unlock", (key, token) -> redis.eval(RELEASE, 1, key, token));
        offer("queue.push", (queue, job) -> redis.rpush(queue, job));
        offer("queue.take", (queue, none) -> redis.blmove(queue, queue + ":taken", ListDirection.LEFT, ListDirection.RIGHT, 1));
        offer("queue.taken", (queue, none) -> redis.lrange(queue + ":taken", 0, -1));
        offerTopic("topic", (channel, none) -> subscribe(channel), redis::publish);
        offer("scan", (pattern, none) -> redis.scanIteration(50, pattern).collect(new ArrayList<>()));
        offer("keys", (pattern, none) -> redis.keys(pattern));
        offer("size", (key, none) -> redis.dbSize());
        offerAction("check", (prefix, none) -> check(prefix));
    }

    private static AbstractClientBuilder<?, ? extends UnifiedJedis> builder(Mode mode, List<String> addresses) {
        Set<HostAndPort> nodes = addresses.stream().map(HostAndPort::from).collect(Collectors.toSet());
        var config = DefaultJedisClientConfig.builder().resp3().blockingSocketTimeoutMillis(5000).build();
        return switch (mode) {
            case CLUSTER -> RedisClusterClient.builder().nodes(nodes).clientConfig(config);
            case SENTINEL -> RedisSentinelClient.builder().masterName(MASTER).sentinels(nodes).clientConfig(config);
            default -> RedisClient.builder().hostAndPort(nodes.iterator().next()).clientConfig(config);
        };
    }

    /** Jedis leaves it to the application to subscribe again. */
    private void subscribe(String channel) {
        Executors.newSingleThreadScheduledExecutor().scheduleWithFixedDelay(() -> listen(channel), 0, 250, TimeUnit.MILLISECONDS);
    }

    private void listen(String channel) {
        try {
            redis.subscribe(new JedisPubSub() {
                @Override
                public void onMessage(String from, String message) {
                    heard.put(from, message);
                }
            }, channel);
        } catch (JedisException error) {
            System.err.println(channel + ": " + error);
        }
    }

    private void check(String prefix) throws Exception {
        try (var pipeline = redis.pipelined()) {
            for (int number = 0; number < 20; number++) {
                pipeline.set(prefix + number, "v" + number);
            }
            var last = pipeline.get(prefix + 19);
            pipeline.sync();
            expect("a pipeline", "v19", last.get());
        }
        expect("MGET", List.of("v1", "v2", "v3"), redis.mget(prefix + 1, prefix + 2, prefix + 3));

        String digest = redis.scriptLoad("return redis.call('incrby', KEYS[1], 8)");
        expect("EVALSHA", 8L, redis.evalsha(digest, 1, prefix + "count"));

        redis.hset(prefix + "map", Map.of("brief", "1", "lasting", "2"));
        expect("a cached map", 2, caching.hgetAll(prefix + "map").size());
        caching.hgetAll(prefix + "map");
        expect("hits of the cache", 1L, caching.getCache().getStats().getHitCount());
        expect("HPEXPIRE", List.of(1L), redis.hpexpire(prefix + "map", 500, "brief"));
        eventually("a cached field expires", () -> caching.hgetAll(prefix + "map").equals(Map.of("lasting", "2")));
    }
}

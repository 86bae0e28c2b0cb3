import io.github.bucket4j.BucketConfiguration;
import io.github.bucket4j.distributed.ExpirationAfterWriteStrategy;
import io.github.bucket4j.redis.lettuce.Bucket4jLettuce;
import io.lettuce.core.ClientOptions;
import io.lettuce.core.KeyValue;
import io.lettuce.core.LMoveArgs;
import io.lettuce.core.Range;
import io.lettuce.core.RedisChannelHandler;
import io.lettuce.core.RedisClient;
import io.lettuce.core.RedisConnectionStateListener;
import io.lettuce.core.RedisURI;
import io.lettuce.core.ScanArgs;
import io.lettuce.core.ScanIterator;
import io.lettuce.core.ScriptOutputType;
import io.lettuce.core.SetArgs;
import io.lettuce.core.SocketOptions;
import io.lettuce.core.TrackingArgs;
import io.lettuce.core.api.StatefulRedisConnection;
import io.lettuce.core.cluster.ClusterClientOptions;
import io.lettuce.core.cluster.ClusterTopologyRefreshOptions;
import io.lettuce.core.cluster.RedisClusterClient;
import io.lettuce.core.cluster.api.sync.RedisClusterCommands;
import io.lettuce.core.codec.StringCodec;
import io.lettuce.core.output.ValueOutput;
import io.lettuce.core.protocol.AsyncCommand;
import io.lettuce.core.protocol.Command;
import io.lettuce.core.protocol.CommandArgs;
import io.lettuce.core.protocol.CommandType;
import io.lettuce.core.pubsub.RedisPubSubAdapter;
import io.lettuce.core.pubsub.StatefulRedisPubSubConnection;
import io.lettuce.core.resource.ClientResources;
import io.lettuce.core.support.caching.CacheAccessor;
import io.lettuce.core.support.caching.ClientSideCaching;
import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicBoolean;

/** Lettuce, and Bucket4j on top of it. */
final class WithLettuce extends Client {
    private static final ClientResources RESOURCES = ClientResources.create();
    private static final Duration SECOND = Duration.ofSeconds(1);
    private static final Duration TIMEOUT = Duration.ofSeconds(5);
    private static final SocketOptions SOCKET = SocketOptions.builder()
        .connectTimeout(SECOND)
        .keepAlive(SocketOptions.KeepAliveOptions.builder().enable().idle(SECOND).interval(SECOND).count(3).build())
        .tcpUserTimeout(SocketOptions.TcpUserTimeoutOptions.builder().enable().tcpUserTimeout(TIMEOUT).build())
        .build();
    private static final long TOKENS = 1_000_000;

    private final RedisClusterCommands<String, String> redis;

    WithLettuce(Mode mode, List<String> addresses) {
        if (mode == Mode.CLUSTER) {
            var client = RedisClusterClient.create(RESOURCES, addresses.stream().map(WithLettuce::uri).toList());
            var refresh = ClusterTopologyRefreshOptions.builder().enablePeriodicRefresh(TIMEOUT).build();
            client.setOptions(ClusterClientOptions.builder().socketOptions(SOCKET).topologyRefreshOptions(refresh).build());
            redis = client.connect().sync();
            offerQueue(client.connect().sync());
            offerMessages(client.connectPubSub());
            offerBucket(Bucket4jLettuce.casBasedBuilder(client));
        } else {
            var client = RedisClient.create(RESOURCES, mode == Mode.SENTINEL ? sentinels(addresses) : uri(addresses.get(0)));
            client.setOptions(ClientOptions.builder().socketOptions(SOCKET).build());
            redis = client.connect().sync();
            offerQueue(client.connect().sync());
            offerMessages(client.connectPubSub());
            offerBucket(Bucket4jLettuce.casBasedBuilder(client));
            offerCache(client.connect());
        }
        offer("strings.set", redis::set);
        offer("strings.get", (key, none) -> redis.get(key));
        offer("lock.lock", (key, token) -> redis.set(key, token, new SetArgs().nx().ex(LEASE_S)) != null);
        offer("lock.unlock", (key, token) -> redis.eval(RELEASE, ScriptOutputType.INTEGER, new String[] {key}, token));
        offer("scan", (pattern, none) -> ScanIterator.scan(redis, ScanArgs.Builder.matches(pattern)).stream().toList());
        offer("keys", (pattern, none) -> redis.keys(pattern));
        offer("size", (key, none) -> redis.dbsize());
        offerAction("check", (prefix, none) -> check(prefix));
    }

    private static RedisURI uri(String address) {
        return RedisURI.create("redis://" + address + "?timeout=5s");
    }

    private static RedisURI sentinels(List<String> addresses) {
        return RedisURI.create("redis-sentinel://" + String.join(",", addresses) + "?timeout=5s&sentinelMasterId=" + MASTER);
    }

    private void offerQueue(RedisClusterCommands<String, String> blocking) {
        offer("queue.push", (queue, job) -> redis.rpush(queue, job));
        offer("queue.take", (queue, none) -> blocking.blmove(queue, queue + ":taken", LMoveArgs.Builder.leftRight(), 1));
        offer("queue.taken", (queue, none) -> redis.lrange(queue + ":taken", 0, -1));
    }

    private void offerMessages(StatefulRedisPubSubConnection<String, String> subscriber) {
        subscriber.addListener(new RedisPubSubAdapter<>() {
            @Override
            public void message(String channel, String message) {
                heard.put(channel, message);
            }
        });
        offerTopic("topic", (channel, none) -> subscriber.sync().subscribe(channel), redis::publish);
    }

    private void offerBucket(Bucket4jLettuce.LettuceBasedProxyManagerBuilder<byte[]> builder) {
        var buckets = builder.requestTimeout(TIMEOUT)
            .expirationAfterWrite(ExpirationAfterWriteStrategy.fixedTimeToLive(Duration.ofHours(1)))
            .build();
        var limits = BucketConfiguration.builder()
            .addLimit(limit -> limit.capacity(TOKENS).refillIntervally(TOKENS, Duration.ofDays(1)))
            .build();
        offer("bucket4j.next", (key, none) -> {
            var bucket = buckets.getProxy(key.getBytes(StandardCharsets.UTF_8), () -> limits);
            return TOKENS - bucket.tryConsumeAndReturnRemaining(1).getRemainingTokens();
        });
    }

    private void offerCache(StatefulRedisConnection<String, String> connection) {
        Map<String, String> values = new ConcurrentHashMap<>();
        ClientSideCaching.enable(CacheAccessor.forMap(values), connection, TrackingArgs.Builder.enabled());
        // When Lettuce reconnects, it neither empties the cache nor turns tracking on again.
        var isUntracked = new AtomicBoolean();
        connection.addListener(new RedisConnectionStateListener() {
            @Override
            public void onRedisDisconnected(RedisChannelHandler<?, ?> handler) {
                isUntracked.set(true);
            }
        });
        offer("cache.cached", (key, none) -> {
            if (isUntracked.get()) {
                connection.sync().clientTracking(TrackingArgs.Builder.enabled());
                isUntracked.set(false);
                values.clear();
            }
            String cached = values.get(key);
            return cached != null ? cached : load(connection, key, values);
        });
    }

    /** Stores a value in the order of the connection. CacheFrontend.get may do so after its invalidation. */
    private static String load(StatefulRedisConnection<String, String> connection, String key, Map<String, String> values)
        throws Exception {
        var arguments = new CommandArgs<>(StringCodec.UTF8).addKey(key);
        var get = new AsyncCommand<>(new Command<>(CommandType.GET, new ValueOutput<>(StringCodec.UTF8), arguments));
        var stored = get.thenApply(value -> values.compute(key, (same, old) -> value));
        connection.dispatch(get);
        return stored.get(TIMEOUT.toSeconds(), TimeUnit.SECONDS);
    }

    private void check(String prefix) throws Exception {
        redis.mset(Map.of(prefix + "a", "1", prefix + "b", "2", prefix + "c", "3"));
        var values = redis.mget(prefix + "a", prefix + "b", prefix + "c").stream().map(KeyValue::getValue).toList();
        expect("MGET", List.of("1", "2", "3"), values);
        expect("DEL", 3L, redis.del(prefix + "a", prefix + "b", prefix + "c"));

        String digest = redis.scriptLoad("return redis.call('incrby', KEYS[1], 7)");
        expect("EVALSHA", 7L, redis.evalsha(digest, ScriptOutputType.INTEGER, prefix + "count"));

        String id = redis.xadd(prefix + "stream", Map.of("a", "1"));
        expect("XRANGE", id, redis.xrange(prefix + "stream", Range.unbounded()).get(0).getId());

        redis.hset(prefix + "map", Map.of("brief", "1", "lasting", "2"));
        expect("HPEXPIRE", List.of(1L, -2L), redis.hpexpire(prefix + "map", 100, "brief", "missing"));
        eventually("a field expires", () -> redis.hgetall(prefix + "map").equals(Map.of("lasting", "2")));
    }
}

import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.function.Function;
import org.redisson.Redisson;
import org.redisson.api.BatchOptions;
import org.redisson.api.ExpiredObjectListener;
import org.redisson.api.RLock;
import org.redisson.api.RMap;
import org.redisson.api.RMapCache;
import org.redisson.api.RTopic;
import org.redisson.api.RateType;
import org.redisson.api.RedissonClient;
import org.redisson.api.TransactionOptions;
import org.redisson.api.map.event.EntryExpiredListener;
import org.redisson.api.options.ClientSideCachingOptions;
import org.redisson.api.options.KeysScanOptions;
import org.redisson.api.options.LocalCachedMapOptions;
import org.redisson.client.codec.StringCodec;
import org.redisson.config.Config;
import org.redisson.config.Protocol;
import org.redisson.config.ReadMode;
import org.redisson.config.ShardedSubscriptionMode;

/** Redisson's locks, maps, queues, topics and caches. */
final class WithRedisson extends Client {
    private final RedissonClient redis;
    private final Map<String, RMap<String, String>> localMaps = new ConcurrentHashMap<>();

    WithRedisson(Mode mode, List<String> addresses) {
        redis = Redisson.create(config(mode, addresses));
        offerMaps();
        offerLock("lock", redis::getLock);
        offerLock("write-lock", key -> redis.getReadWriteLock(key).writeLock());
        offer("watchdog.hold", (key, none) -> redis.getLock(key).tryLock());
        offer("queue.push", (queue, job) -> redis.getBlockingDeque(queue).offerFirst(job));
        offer("queue.take",
            (queue, none) -> redis.getBlockingQueue(queue).pollLastAndOfferFirstTo(queue + ":taken", 1, TimeUnit.SECONDS));
        offer("queue.taken", (queue, none) -> redis.getQueue(queue + ":taken").readAll());
        offerMessages("topic", redis::getTopic);
        // Redisson loses a sharded subscription when its slot moves, also in a Redis Cluster.
        if (mode != Mode.CLUSTER) {
            offerMessages("sharded-topic", redis::getShardedTopic);
        }
        offer("scan", (pattern, none) -> redis.getKeys().getKeysStream(KeysScanOptions.defaults().pattern(pattern)).toList());
        offer("size", (key, none) -> redis.getKeys().count());
        offerAction("check", (prefix, none) -> {
            checkTracking(Redisson.create(config(mode, addresses).setProtocol(Protocol.RESP3)), prefix);
            checkLocks(prefix);
            checkBatches(prefix);
            checkExpiry(prefix);
        });
    }

    private static Config config(Mode mode, List<String> addresses) {
        String[] uris = addresses.stream().map(address -> "redis://" + address).toArray(String[]::new);
        var config = new Config().setCodec(StringCodec.INSTANCE).setNettyThreads(4).setThreads(2).setLockWatchdogTimeout(90_000);
        switch (mode) {
            case CLUSTER -> config.useClusterServers().addNodeAddress(uris)
                .setShardedSubscriptionMode(ShardedSubscriptionMode.OFF)
                .setReadMode(ReadMode.MASTER).setPingConnectionInterval(5000);
            case SENTINEL -> config.useSentinelServers().setMasterName(MASTER).addSentinelAddress(uris)
                .setReadMode(ReadMode.MASTER).setPingConnectionInterval(5000);
            default -> config.useSingleServer().setAddress(uris[0]);
        }
        return config;
    }

    private void offerMaps() {
        offer("map-cache.set", (key, value) -> redis.getMapCache(mapOf(key)).fastPut(key, value, 1, TimeUnit.HOURS));
        offer("map-cache.get", (key, none) -> redis.getMapCache(mapOf(key)).get(key));
        offer("native-map.set", (key, value) -> redis.getMapCacheNative(mapOf(key)).fastPut(key, value, Duration.ofHours(1)));
        offer("native-map.get", (key, none) -> redis.getMapCacheNative(mapOf(key)).get(key));
        offer("local-map.change", (key, value) -> localMap(key).fastPut(key, value));
        offer("local-map.cached", (key, none) -> localMap(key).get(key));
    }

    /** Spreads the keys of a workload, which end in a number, over a few maps. */
    private static String mapOf(String key) {
        return key.replaceFirst("\\d+$", "") + Math.floorMod(key.hashCode(), 4);
    }

    private RMap<String, String> localMap(String key) {
        var options = LocalCachedMapOptions.<String, String>name(mapOf(key))
            .reconnectionStrategy(LocalCachedMapOptions.ReconnectionStrategy.CLEAR);
        return localMaps.computeIfAbsent(mapOf(key), name -> redis.getLocalCachedMap(options));
    }

    private void offerLock(String name, Function<String, RLock> locks) {
        offer(name + ".lock", (key, token) -> locks.apply(key).tryLock(1, LEASE_S, TimeUnit.SECONDS));
        offerAction(name + ".unlock", (key, token) -> {
            // Locks are reentrant, so a request that was repeated after a lost reply has counted twice.
            RLock lock = locks.apply(key);
            while (lock.isHeldByCurrentThread()) {
                lock.unlock();
            }
        });
    }

    private void offerMessages(String name, Function<String, RTopic> topics) {
        offerTopic(name,
            (channel, none) -> topics.apply(channel).addListener(String.class, (from, message) -> heard.put(channel, message)),
            (channel, message) -> topics.apply(channel).publish(message));
    }

    /** No workload has this cache: Redisson stops tracking when it reconnects or ends any subscription, also with Redis. */
    private void checkTracking(RedissonClient reader, String prefix) throws Exception {
        var caching = reader.getClientSideCaching(ClientSideCachingOptions.defaults());
        for (String key : List.of(prefix + "a", prefix + "b", prefix + "c")) {
            redis.getBucket(key).set("old");
            expect("a cached value", "old", caching.getBucket(key).get());
            redis.getBucket(key).set("new");
            eventually("a cached value is dropped", () -> caching.getBucket(key).get().equals("new"));
        }
    }

    private void checkLocks(String prefix) throws Exception {
        long otherThread = -2;
        for (RLock lock : List.of(redis.getFairLock(prefix + "fair"), redis.getFencedLock(prefix + "fenced"))) {
            lock.lock();
            var waiter = lock.tryLockAsync(30, 30, TimeUnit.SECONDS, otherThread);
            expect("a lock is held", true, lock.isHeldByCurrentThread());
            lock.unlock();
            expect("the waiter gets the lock", true, waiter.get());
        }

        var semaphore = redis.getSemaphore(prefix + "semaphore");
        semaphore.trySetPermits(2);
        expect("a semaphore", List.of(true, false), List.of(semaphore.tryAcquire(2), semaphore.tryAcquire()));

        var limiter = redis.getRateLimiter(prefix + "limiter");
        limiter.trySetRate(RateType.OVERALL, 2, Duration.ofHours(1));
        expect("a rate limiter", List.of(true, false), List.of(limiter.tryAcquire(2), limiter.tryAcquire()));
    }

    private void checkBatches(String prefix) {
        var batch = redis.createBatch(BatchOptions.defaults().executionMode(BatchOptions.ExecutionMode.IN_MEMORY_ATOMIC));
        batch.getAtomicLong(prefix + "{batch}a").addAndGetAsync(1);
        batch.getAtomicLong(prefix + "{batch}b").addAndGetAsync(2);
        expect("an atomic batch", List.of(1L, 2L), batch.execute().getResponses());

        var transaction = redis.createTransaction(TransactionOptions.defaults().timeout(1, TimeUnit.MINUTES));
        transaction.getMap(prefix + "account").put("ann", "5");
        transaction.commit();
        expect("a transaction", "5", redis.getMap(prefix + "account").get("ann"));
    }

    private void checkExpiry(String prefix) throws Exception {
        Set<String> expired = ConcurrentHashMap.newKeySet();
        RMapCache<String, String> map = redis.getMapCache(prefix + "map");
        map.addListener((EntryExpiredListener<String, String>) event -> expired.add(event.getKey()));
        map.put("brief", "1", 100, TimeUnit.MILLISECONDS);
        map.put("lasting", "2");

        var nativeMap = redis.getMapCacheNative(prefix + "native");
        nativeMap.put("brief", "1", Duration.ofMillis(100));
        nativeMap.put("lasting", "2");

        var events = new AtomicInteger();
        var bucket = redis.getBucket(prefix + "bucket");
        bucket.addListener((ExpiredObjectListener) name -> events.incrementAndGet());
        bucket.set("1", Duration.ofMillis(100));

        eventually("a field expires", () -> nativeMap.readAllKeySet().equals(Set.of("lasting")));
        eventually("the expiry of a key is heard", () -> events.get() > 0);
        eventually("the expiry of an entry is heard", () -> expired.equals(Set.of("brief")));
        expect("events for one expired key", 1, events.get());
    }
}

<?php
// Locks, rate limiters and caches of Laravel and Symfony. ../templates.py describes the input and output.
error_reporting(E_ALL & ~E_DEPRECATED);
require 'Illuminate/autoload.php';
require 'Symfony/Component/Cache/autoload.php';
require 'Symfony/Component/Lock/autoload.php';
require 'Symfony/Component/RateLimiter/autoload.php';

use Illuminate\Cache;
use Illuminate\Redis\RedisManager;
use Symfony\Component\Cache\Adapter\RedisAdapter;
use Symfony\Component\Cache\Adapter\RedisTagAwareAdapter;
use Symfony\Component\Lock;
use Symfony\Component\RateLimiter\RateLimiterFactory;
use Symfony\Component\RateLimiter\Storage\CacheStorage;

const HOUR = 3600;

function send($message)
{
    echo json_encode($message), "\n";
}

function expire()
{
    send('expire');
    fgets(STDIN);
}

function thrice($action)
{
    return [$action(), $action(), $action()];
}

function use_lock($name, $new_lock)
{
    $first = $new_lock();
    $take = fn () => $new_lock()->acquire();
    send(["$name: lock", [$first->acquire(), $take()]]);
    $first->release();
    send(["$name: released lock", thrice($take)]);
    expire();
    send(["$name: expired lock", thrice($take)]);
}

function use_limiter($name, $hit, $reset, $remaining)
{
    send(["$name: hits", thrice($hit)]);
    $reset();
    send(["$name: hits after a reset", thrice($hit)]);
    expire();
    send(["$name: the next window", [thrice($remaining), thrice($hit)]]);
}

function use_clear($name, $write, $read, $clear)
{
    $write();
    $clear();
    send(["$name of a live entry", thrice($read)]);
    $write();
    send(["$name, and a new entry", $read()]);
    expire();
    $clear();
    send(["$name of an expired entry", thrice($read)]);
}

function use_laravel_entry($name, $cache, $clear)
{
    use_clear("Laravel: $name", fn () => $cache->put('price', 'low', HOUR), fn () => $cache->get('price'), $clear);
}

function use_laravel($cache)
{
    use_lock('Laravel', fn () => $cache->lock('report', HOUR));
    $limiter = new Cache\RateLimiter($cache);
    // The middleware names its counters by a SHA-1, which is as long as the identifier of a session.
    $key = sha1('ann');
    use_limiter(
        'Laravel',
        fn () => $limiter->attempt($key, 2, fn () => true, HOUR),
        fn () => $limiter->clear($key),
        fn () => $limiter->remaining($key, 2)
    );
    use_laravel_entry('forget', $cache, fn () => $cache->forget('price'));
    use_laravel_entry('flush', $cache, fn () => $cache->flush());
}

function use_symfony($redis)
{
    $locks = new Lock\LockFactory(new Lock\Store\RedisStore($redis));
    use_lock('Symfony', fn () => $locks->createLock('report', HOUR, false));

    $storage = new CacheStorage(new RedisAdapter($redis, 'limits'));
    $rule = ['id' => 'login', 'policy' => 'fixed_window', 'limit' => 2, 'interval' => '1 hour'];
    $limiter = (new RateLimiterFactory($rule, $storage, $locks))->create('ann');
    use_limiter(
        'Symfony',
        fn () => $limiter->consume()->isAccepted(),
        fn () => $limiter->reset(),
        fn () => $limiter->consume(0)->getRemainingTokens()
    );

    $cache = new RedisTagAwareAdapter($redis, 'shop', HOUR);
    $write = fn () => $cache->save($cache->getItem('price')->set('low')->tag('prices'));
    $read = fn () => $cache->getItem('price')->get();
    use_clear('Symfony: clear', $write, $read, fn () => $cache->clear());
    use_clear('Symfony: invalidateTags', $write, $read, fn () => $cache->invalidateTags(['prices']));
}

function use_redis($url)
{
    $manager = new RedisManager(null, 'phpredis', ['default' => ['url' => $url]]);
    $cache = new Cache\Repository(new Cache\RedisStore($manager, 'laravel_cache'));
    use_laravel($cache);
    use_laravel_entry('flush by tag', $cache->tags('prices'), fn () => $cache->tags('prices')->flush());
    use_symfony(RedisAdapter::createConnection($url));
}

function use_memcached($url)
{
    $server = parse_url($url) + ['weight' => 1];
    $credentials = isset($server['user']) ? [$server['user'], $server['pass']] : [];
    $options = [Memcached::OPT_BINARY_PROTOCOL => true, Memcached::OPT_TCP_NODELAY => true];
    $memcached = (new Cache\MemcachedConnector())->connect([$server], null, $options, $credentials);
    use_laravel(new Cache\Repository(new Cache\MemcachedStore($memcached, 'laravel_cache')));
}

while ($url = trim(fgets(STDIN))) {
    str_starts_with($url, 'redis:') ? use_redis($url) : use_memcached($url);
    send('done');
}

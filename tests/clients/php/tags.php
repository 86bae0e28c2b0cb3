<?php
// Flushes of a tag that many entries have. Where there are several nodes, one writes, another flushes and the third reads.
error_reporting(E_ALL & ~E_DEPRECATED);
require __DIR__ . '/check.php';
require 'Predis/Autoloader.php';
require 'Symfony/Component/Cache/autoload.php';
require 'Illuminate/Cache/autoload.php';
require 'Illuminate/Redis/autoload.php';
Predis\Autoloader::register();

use Illuminate\Cache\RedisStore;
use Illuminate\Cache\Repository;
use Illuminate\Redis\RedisManager;
use Symfony\Component\Cache\Adapter\RedisAdapter;
use Symfony\Component\Cache\Adapter\RedisTagAwareAdapter;

$all = explode(' ', getenv('PORTS'));
$ports = array_map(fn ($at) => (int) $all[$at % count($all)], [0, 1, 2]);
$redis = new Redis();
$redis->connect('127.0.0.1', $ports[2]);

// Every tenth entry lacks the tag that is flushed.
$stays = fn ($n) => $n % 10 === 0;
$tags = fn ($n) => $stays($n) ? ['shop'] : ['shop', 'prices'];

// Symfony runs a script that finds the entries in a set and deletes each in a pcall.
foreach (['Redis' => 3000, 'Predis\Client' => 100] as $class => $count) {
    $namespace = uniqid('symfony');
    [$writer, $flusher, $reader] = array_map(
        fn ($port) => new RedisTagAwareAdapter(
            RedisAdapter::createConnection("redis://127.0.0.1:$port", ['class' => $class]),
            $namespace,
            600
        ),
        $ports
    );
    $names = array_map(fn ($n) => "page$n", range(0, $count - 1));
    $left = fn () => array_keys(array_filter(iterator_to_array($reader->getItems($names)), fn ($item) => $item->isHit()));
    foreach ($writer->getItems($names) as $name => $item) {
        $writer->saveDeferred($item->set($name)->tag($tags((int) substr($name, 4))));
    }
    check("Symfony with $class saves", [true, $count], [$writer->commit(), count($left())]);
    check("Symfony with $class flushes a tag", true, $flusher->invalidateTags(['prices']));
    check("Symfony with $class keeps the rest", [...array_filter($names, $stays, ARRAY_FILTER_USE_KEY)], $left());
    check("Symfony with $class deletes an entry", true, $flusher->deleteItem('page0') && !$reader->hasItem('page0'));
    check("Symfony with $class flushes two tags", true, $flusher->invalidateTags(['prices', 'shop']));
    check("Symfony with $class leaves no key", [], $redis->keys("*$namespace*"));
}

// Laravel scans a set, and deletes its members with one command.
foreach (['phpredis', 'predis'] as $driver) {
    $prefix = uniqid('laravel');
    [$writer, $flusher, $reader] = array_map(function ($port) use ($driver, $prefix) {
        $servers = ['default' => ['host' => '127.0.0.1', 'port' => $port]];
        return new Repository(new RedisStore(new RedisManager(new stdClass(), $driver, $servers), $prefix));
    }, $ports);
    $numbers = range(0, 49);
    foreach ($numbers as $n) {
        $writer->tags($tags($n))->put("page$n", "text$n", $n % 2 ? 600 : null);
    }
    $flusher->tags('prices')->flush();
    // A flush also renames the tag, which hides its entries whether or not they were deleted.
    check("Laravel with $driver deletes the entries", 5, count($redis->keys("$prefix:*:page*")));
    $left = array_filter($numbers, fn ($n) => $reader->tags($tags($n))->get("page$n") === "text$n");
    check("Laravel with $driver keeps the rest", array_filter($numbers, $stays), $left);
}

// A script of the kind that Magento's cache uses: its KEYS are names of tags, and none of the keys that it touches.
$flush = <<<'LUA'
    local sets = {}
    for at, tag in ipairs(KEYS) do sets[at] = ARGV[1] .. 'tag:' .. tag end
    local ids = redis.call('SUNION', unpack(sets))
    for at = 1, #ids do
        redis.call('UNLINK', ARGV[1] .. 'entry:' .. ids[at])
        redis.call('SREM', ARGV[1] .. 'ids', ids[at])
    end
    redis.call('UNLINK', unpack(sets))
    return #ids
    LUA;
$prefix = uniqid('shop');
foreach (array_chunk(range(0, 2999), 500) as $numbers) {
    $redis->pipeline()->multi();
    foreach ($numbers as $n) {
        $redis->hSet("{$prefix}entry:$n", 'data', $n)->sAdd("{$prefix}ids", $n)->sAdd("{$prefix}tag:" . $n % 3, $n);
    }
    $redis->exec()->exec();
}
$flusher = new Redis();
$flusher->connect('127.0.0.1', $ports[1]);
check('a script flushes two tags', 2000, $flusher->eval($flush, ['0', '1', $prefix], 2));
check('it keeps the rest', [1000, 1000], [count($redis->keys("{$prefix}entry:*")), $redis->sCard("{$prefix}ids")]);
check('it flushes the last tag', [1000, []], [$flusher->eval($flush, ['2', $prefix], 1), $redis->keys("$prefix*")]);

verdict();

<?php
// Runs one check of limiters.py.

use Symfony\Component\Lock\Lock;
use Symfony\Component\Lock\LockFactory;
use Symfony\Component\Lock\Store\RedisStore;

require 'Symfony/Component/Lock/autoload.php';

function connect(): Redis
{
    $url = parse_url($GLOBALS['argv'][2]);
    $redis = new Redis();
    $redis->connect($url['host'], $url['port']);
    $redis->auth($url['pass']);
    return $redis;
}

function check(bool $condition, string $description): void
{
    if (!$condition) {
        throw new AssertionError("expected that $description");
    }
}

function new_lock(): Lock
{
    return (new LockFactory(new RedisStore(connect())))->createLock('invoice', 3600, false);
}

function symfony(): void
{
    [$first, $second, $third] = [new_lock(), new_lock(), new_lock()];
    check($first->acquire() && $first->isAcquired(), 'a free lock is granted');
    $first->refresh();
    check(!$second->acquire() && !$second->acquireRead(), 'a writer excludes writers and readers');
    $first->release();
    check($first->acquireRead() && $second->acquireRead(), 'readers share the lock');
    check(!$third->acquire() && !$first->acquire(), 'readers exclude writers');
    $second->release();
    check($first->acquire(), 'the only reader can become a writer');
    $first->refresh(2);
    check($third->acquire(true) && !$first->isAcquired(), 'a lock passes to a waiter when it expires');
}

// phpredis returns false for an ERR, and a limiter would take that for a count below its limit.
function rejections(): void
{
    $redis = connect();
    $calls = [
        'a missing command' => fn () => $redis->xLen('log'),
        'a missing command in a script' => fn () => $redis->eval("return redis.call('XLEN', KEYS[1])", ['log'], 1),
        'a long script' => fn () => $redis->eval('for i = 1, 1e7 do end', ['key'], 1),
        'a long key' => fn () => $redis->get(str_repeat('k', 1100)),
        'a large hash' => fn () => $redis->hSet('hash', 'field', str_repeat('v', 10 << 20)),
        'a large sorted set' => fn () => $redis->zAdd('window', 0, str_repeat('m', 10 << 20)),
    ];
    foreach ($calls as $description => $call) {
        try {
            $outcome = 'the result ' . json_encode($call());
        } catch (RedisException $error) {
            $outcome = $error->getMessage();
        }
        check(str_starts_with($outcome, 'UNSUPPORTED'), "$description throws UNSUPPORTED, but got $outcome");
    }
}

$argv[1]();
echo "passed\n";

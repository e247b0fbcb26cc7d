// Runs one check of limiters.py. In each, eight connections compete for one key.

const assert = require("node:assert/strict");
const { promisify } = require("node:util");
const { Redlock } = require("@sesamecare-oss/redlock");
const Redis = require("ioredis");
const Limiter = require("ratelimiter");
const { Semaphore } = require("redis-semaphore");
const { RedisRateLimiter } = require("rolling-rate-limiter");

const HOUR = 3_600_000;
const [name, url, ...args] = process.argv.slice(2);
const clients = Array.from({ length: 8 }, () => new Redis(url));

function attempt(db, options) {
  const limiter = new Limiter({ db, ...options });
  return promisify(limiter.get).call(limiter);
}

// Each function makes one attempt, and returns whether it has passed.
const windows = {
  ratelimiter: async (db, max) => (await attempt(db, { id: `window:${max}`, max, duration: HOUR })).remaining > 0,
  "rolling-rate-limiter": async (client, max) =>
    !(await new RedisRateLimiter({ client, namespace: "rolling:", interval: HOUR, maxInInterval: max }).limit(max)),
};

const checks = {
  async window(library, limit) {
    const max = Number(limit);
    let passed = 0;
    for (let attempts = 0; attempts < max + 100; attempts += clients.length) {
      passed += (await Promise.all(clients.map((db) => windows[library](db, max)))).filter(Boolean).length;
    }
    assert.equal(passed, max);
  },

  async ratelimiter() {
    let passed = 0;
    for (let round = 0; round < 5; round++) {
      const results = await Promise.all(clients.map((db) => attempt(db, { id: "login", max: 10, duration: HOUR })));
      passed += results.filter((result) => result.remaining > 0).length;
    }
    assert.equal(passed, 10);
    // The earlier attempts are outside a shorter window.
    await new Promise((resolve) => setTimeout(resolve, 5));
    assert.equal((await attempt(clients[0], { id: "login", max: 10, duration: 1 })).remaining, 10);
  },

  async semaphore() {
    const once = { lockTimeout: HOUR, acquireAttemptsLimit: 1 };
    for (let round = 0; round < 5; round++) {
      const semaphores = clients.map((client) => new Semaphore(client, "pool", 3, once));
      const results = await Promise.all(semaphores.map((semaphore) => semaphore.tryAcquire()));
      const holders = semaphores.filter((_, i) => results[i]);
      assert.equal(holders.length, 3);
      // Taking over a permit runs the script that refreshes it.
      const options = { lockTimeout: HOUR, identifier: holders[0].identifier, acquiredExternally: true };
      holders[0].stopRefresh();
      holders[0] = new Semaphore(clients[0], "pool", 3, options);
      assert.ok(await holders[0].tryAcquire());
      await Promise.all(holders.map((holder) => holder.release()));
    }
  },

  async redlock() {
    const managers = clients.map((client) => new Redlock([client], { retryCount: 0 }));
    for (let round = 0; round < 5; round++) {
      const results = await Promise.allSettled(managers.map((manager) => manager.acquire(["job"], HOUR)));
      const locks = results.filter((result) => result.status === "fulfilled");
      assert.equal(locks.length, 1);
      const extended = await locks[0].value.extend(2 * HOUR);
      assert.ok((await clients[0].pttl("job")) > HOUR);
      await extended.release();
    }
  },
};

checks[name](...args).then(() => {
  console.log("passed");
  clients.forEach((client) => client.disconnect());
});

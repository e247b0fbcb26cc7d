// Keyv, which cannot extend an expiry.

const { createKeyv } = require("@keyv/redis");
const serve = require("./serve.cjs");

// By default, Keyv reports a failure as a cache miss.
const keyv = createKeyv(process.argv[2], { namespace: "sessions", throwOnErrors: true });

serve({
  login: (user) => keyv.set(user, user, 3_600_000).then(() => user),
  read: (id) => keyv.get(id),
  touch: (id) => keyv.get(id),
  logout: (id) => keyv.delete(id),
});

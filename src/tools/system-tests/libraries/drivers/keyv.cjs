// Keyv, which cannot extend an expiry.

const { createKeyv } = require("@keyv/redis");
const serve = require("./serve.cjs");

// Without an error listener, a lost connection ends the process. With one, Keyv reports a failure as a cache miss.
const keyv = createKeyv(process.argv[2], { namespace: "sessions" });
let failure;
keyv.on("error", (error) => (failure = error));

// Throws if Keyv has reported an error during an operation. Only one operation runs at a time.
async function checked(operation) {
  failure = undefined;
  const result = await operation();
  if (failure) throw failure;
  return result;
}

serve({
  login: (user) => checked(() => keyv.set(user, user, 3_600_000)).then(() => user),
  read: (id) => checked(() => keyv.get(id)),
  touch: (id) => checked(() => keyv.get(id)),
  logout: (id) => checked(() => keyv.delete(id)),
});

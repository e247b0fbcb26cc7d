// The Redis store of express-session.

// The package exports its module only to `import`, which ignores NODE_PATH.
const { RedisStore } = require(`${process.env.NODE_PATH}/connect-redis/dist/connect-redis.js`);
const { createClient } = require("redis");
const serve = require("./serve.cjs");

// Without an error listener, a lost connection ends the process. With one, the client reconnects.
const client = createClient({ url: process.argv[2] }).on("error", () => {});
const store = new RedisStore({ client });

client.connect().then(() =>
  serve({
    login: (user) => store.set(user, { user }).then(() => user),
    read: (id) => store.get(id).then((session) => session?.user),
    touch: (id) => store.touch(id, {}),
    logout: (id) => store.destroy(id),
  }),
);

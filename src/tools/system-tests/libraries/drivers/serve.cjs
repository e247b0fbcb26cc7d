// The input loop of the Node.js drivers.

const { createInterface } = require("node:readline");

module.exports = async function serve(commands) {
  for await (const line of createInterface({ input: process.stdin })) {
    const [command, argument] = line.split(" ");
    const answer = await commands[command](argument).catch((error) => `error ${JSON.stringify(String(error))}`);
    console.log(typeof answer === "string" ? answer : "");
  }
};

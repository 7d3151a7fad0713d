// Smoke test for node-redis. Arguments: the package name and the port.

const assert = require("node:assert/strict");
const { createClient } = require(process.argv[2]);

async function check(RESP) {
  const connect = () => createClient({ url: `redis://127.0.0.1:${process.argv[3]}/2`, RESP }).connect();
  const [client, other] = [await connect(), await connect()];
  await client.flushDb();
  assert.deepEqual(await Promise.all([client.incr("a"), client.incr("a"), client.get("a")]), [1, 2, "2"]);
  assert.deepEqual(await client.multi().sAdd("s", "x").sMembers("s").exec(), [1, ["x"]]);
  const [job] = await Promise.all([other.blPop("jobs", 0), client.rPush("jobs", "job")]);
  assert.equal(job.element, "job");
  const message = new Promise((receive) => other.subscribe("news", receive).then(() => client.publish("news", "hi")));
  assert.equal(await message, "hi");
  await Promise.all([client.close(), other.close()]);
}

check(2).then(() => check(3)).then(() => console.log("node-redis passed"));

// Has node-redis discover its sentinels from one front end, then kills the masters. Arguments:
// the package name, the binary, its configuration file, and a directory.

const assert = require("node:assert/strict");
const { spawn } = require("node:child_process");
const { once } = require("node:events");
const { writeFileSync } = require("node:fs");
const { setTimeout: sleep } = require("node:timers/promises");

const [library, program, config, directory] = process.argv.slice(2);
const { createClient, createSentinel } = require(library);
const { version } = require(`${library}/package.json`);
const host = "127.0.0.1";
const started = [];
process.on("exit", () => started.forEach((frontEnd) => frontEnd.kill()));
setTimeout(() => assert.fail("the client hangs"), 120_000).unref();

for (const password of ["data", "watch"]) writeFileSync(`${directory}/${password}`, password, { mode: 0o600 });

async function start(name) {
  const passwords = ["--password", `default=${directory}/data`, "--sentinel-password", `${directory}/watch`];
  const options = ["--config", config, "--listen", "127.0.0.1:0", "--master-name", name, ...passwords];
  const frontEnd = spawn(program, ["redis", ...options], { stdio: ["ignore", "pipe", "inherit"] });
  started.push(frontEnd);
  const [line] = await once(frontEnd.stdout, "data");
  return { port: Number(String(line).split(":").pop()), frontEnd };
}

// Repeats a SENTINEL command until `isReady` accepts the reply.
async function poll(port, command, isReady) {
  const asker = await createClient({ socket: { host, port }, password: "watch" }).connect();
  while (!isReady(await asker.sendCommand(["SENTINEL", ...command]))) await sleep(50);
  await asker.close();
}

async function check(RESP) {
  const name = `node${process.pid}-${RESP}`;
  // In the order in which they become the master.
  const frontEnds = [];
  while (frontEnds.length < 4) {
    frontEnds.push(await start(name));
    await poll(frontEnds.at(-1).port, ["get-master-addr-by-name", name], (master) => master !== null);
  }
  // The client adopts the list of whichever sentinel it asks, so they must all know each other.
  for (const { port } of frontEnds) await poll(port, ["sentinels", name], (others) => others.length === 3);

  // Version 5 needs the setting from the guide. If a sentinel names a master that has just died,
  // it otherwise dials that address forever.
  const socket = version.startsWith("5.") ? { reconnectStrategy: false } : {};
  const client = createSentinel({
    name,
    RESP,
    sentinelRootNodes: [{ host, port: frontEnds[0].port }],
    nodeClientOptions: { password: "data", socket },
    sentinelClientOptions: { password: "watch" },
  });
  client.on("error", () => {});
  await client.connect();
  assert.equal(await client.incr(name), 1);

  // The second time, the successor dies before it takes over, so it's named when it's already dead.
  for (const [count, victims] of [[2, frontEnds.slice(0, 1)], [3, frontEnds.slice(1, 3)]]) {
    assert.equal(client.getMasterNode().port, victims[0].port);
    for (const { frontEnd } of victims) {
      frontEnd.kill("SIGKILL");
      await Promise.all([once(frontEnd, "exit"), sleep(victims.length > 1 ? 1200 : 0)]);
    }
    while (!(await client.get(name).catch(() => sleep(50))));
    assert.equal(await client.incr(name), count);
  }
  await client.destroy();
}

check(2).then(() => check(3)).then(() => {
  console.log(`node-redis ${version} failed over`);
  process.exit();
});

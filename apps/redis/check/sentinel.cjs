// Has node-redis discover its sentinels from one front end, then kills them one by one. Arguments:
// the package name, the binary, its configuration file, and a directory.

const assert = require("node:assert/strict");
const { spawn } = require("node:child_process");
const { once } = require("node:events");
const { writeFileSync } = require("node:fs");
const { setTimeout: sleep } = require("node:timers/promises");

const [library, program, config, directory] = process.argv.slice(2);
const { createClient, createSentinel } = require(library);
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
  return [Number(String(line).split(":").pop()), frontEnd];
}

async function check(RESP) {
  const name = `node${process.pid}-${RESP}`;
  const frontEnds = new Map(await Promise.all([start(name), start(name), start(name)]));
  const first = { host: "127.0.0.1", port: frontEnds.keys().next().value };
  // The client adopts the list of whichever sentinel it asks, so they must all know each other.
  for (const port of frontEnds.keys()) {
    const asker = await createClient({ socket: { ...first, port }, password: "watch", RESP }).connect();
    while ((await asker.sendCommand(["SENTINEL", "sentinels", name])).length < 2) await sleep(50);
    await asker.close();
  }

  const passwords = { nodeClientOptions: { password: "data" }, sentinelClientOptions: { password: "watch" } };
  const client = createSentinel({ name, sentinelRootNodes: [first], RESP, ...passwords });
  client.on("error", () => {});
  await client.connect();
  assert.equal(await client.incr(name), 1);
  for (const count of [2, 3]) {
    const master = frontEnds.get(client.getMasterNode().port);
    master.kill("SIGKILL");
    await once(master, "exit");
    while (!(await client.get(name).catch(() => sleep(50))));
    assert.equal(await client.incr(name), count);
  }
  await client.destroy();
}

check(2).then(() => check(3)).then(() => {
  console.log(`node-redis ${require(`${library}/package.json`).version} failed over`);
  process.exit();
});

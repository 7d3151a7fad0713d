// The BullMQ worker and producer for jobs.py, with a standard Sentinel configuration. Adds jobs
// until stdin closes, then prints how many it added.

const { setTimeout } = require("node:timers/promises");
const { Queue, Worker } = require("bullmq");
const Redis = require("ioredis");

const sentinels = process.env.PORTS.split(" ").map((port) => ({ host: "127.0.0.1", port: Number(port) }));
const connection = { sentinels, name: "shop", password: "data", sentinelPassword: "sentinel", maxRetriesPerRequest: null };
const [results, queue] = [new Redis(connection), new Queue("jobs", { connection })];
// A job whose reply was lost with a front end returns to the queue when its lock expires.
const options = { connection, concurrency: 5, lockDuration: 2000, stalledInterval: 1000, maxStalledCount: 100 };
const worker = new Worker("jobs", (job) => results.sadd("done:bullmq", job.data), options);
[results, queue, worker].forEach((emitter) => emitter.on("error", () => {}));

async function produce() {
  let added = 0;
  for (process.stdin.resume(); !process.stdin.readableEnded; added++) {
    await queue.add("job", added, { jobId: `job-${added}` });
    await setTimeout(5);
  }
  console.log(added);
}

produce();

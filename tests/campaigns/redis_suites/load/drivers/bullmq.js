// A worker or a producer of BullMQ. `__init__.py` explains the environment.
const fs = require("node:fs");
const { Queue, Worker } = require("bullmq");

const connection = { host: "127.0.0.1", port: Number(process.env.PORT) };
const journal = fs.openSync(process.env.JOURNAL, "a");

function record(event, detail = "") {
  fs.writeSync(journal, `${event} ${String(detail).replaceAll("\n", " ")}\n`);
}

async function work() {
  const run = async (job) => {
    record("ran", job.data.number);
    return job.data.number;
  };
  const worker = new Worker("load", run, { connection, concurrency: 10 });
  worker.on("failed", (job, error) => record("error", `job ${job?.data.number} failed: ${error}`));
  worker.on("stalled", (id) => record("error", `the job with the id ${id} stalled`));
  worker.on("error", (error) => record("error", error));
  process.on("SIGTERM", () => worker.close());
  await worker.waitUntilReady();
  record("ready");
}

async function produce() {
  const queue = new Queue("load", { connection });
  queue.on("error", (error) => record("error", error));
  const lines = fs.readFileSync(process.env.JOBS, "utf8").split("\n").filter(Boolean).values();
  const send = async () => {
    for (const line of lines) {
      const [number, delayS] = line.split(" ").map(Number);
      await queue.add("job", { number }, { delay: 1000 * delayS });
      record("added", number);
    }
  };
  await Promise.all(Array.from({ length: Number(process.env.SENDERS) }, send));
  await queue.close();
}

process.env.ROLE === "worker" ? work() : produce();

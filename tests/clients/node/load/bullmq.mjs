// The load of the benchmark's row for BullMQ: adds jobs one by one to a queue with default settings, while a worker finishes them.
//
//   node bullmq.mjs PORT JOBS
import { Queue, Worker } from "bullmq";

const [port, jobs] = process.argv.slice(2).map(Number);
const options = { connection: { host: "127.0.0.1", port, maxRetriesPerRequest: null } };
const queue = new Queue("mail", options);
const worker = new Worker("mail", async (job) => job.data.number, { ...options, concurrency: 10 });

const finished = new Promise((resolve, reject) => {
  let left = jobs;
  worker.on("completed", () => {
    left -= 1;
    if (left === 0) resolve();
  });
  worker.on("failed", (_, error) => reject(error));
  worker.on("error", reject);
});
const add = async () => {
  for (let number = 0; number < jobs; number += 1) await queue.add("send", { number });
};
await Promise.all([add(), finished]);
await worker.close();
await queue.close();

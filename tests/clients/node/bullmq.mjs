// BullMQ with its default prefix, which has no hash tag. Where there are several nodes, its parts talk to different ones.
import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { after, before, describe, it } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { FlowProducer, Queue, QueueEvents, Worker } from "bullmq";
import Redis from "ioredis";

const ports = process.env.PORTS.split(" ").map(Number);
const port = (at) => ports[at % ports.length];
const patience = { timeout: 60_000 };

async function eventually(holds, what) {
  const until = Date.now() + 45_000;
  while (!(await holds())) {
    assert.ok(Date.now() < until, `never: ${what}`);
    await sleep(10);
  }
}

const connection = (at) => ({ host: "127.0.0.1", port: port(at), maxRetriesPerRequest: null });

describe("one worker", patience, () => {
  const name = "bull";
  const done = [];
  let queue, worker, events;

  before(async () => {
    queue = new Queue(name, { connection: connection(0) });
    await queue.obliterate({ force: true });
    events = new QueueEvents(name, { connection: connection(2) });
    await events.waitUntilReady();
    worker = new Worker(
      name,
      async (job) => {
        if (job.data.failures > job.attemptsMade) throw new Error("not yet");
        await job.updateProgress(50);
        done.push(job.name);
        return job.data.value * 2;
      },
      { connection: connection(1), concurrency: 1 },
    );
    worker.on("error", () => {});
    await worker.waitUntilReady();
  });
  after(() => Promise.all([worker.close(), events.close()]).then(() => queue.close()));

  it("runs jobs and returns what they return", async () => {
    const jobs = await queue.addBulk(Array.from({ length: 50 }, (_, i) => ({ name: `job${i}`, data: { value: i } })));
    const results = await Promise.all(jobs.map((job) => job.waitUntilFinished(events, 45_000)));
    assert.deepEqual(results, jobs.map((_, i) => 2 * i));
    assert.equal((await queue.getJobCounts("completed")).completed, 50);
    assert.equal((await queue.getJob(jobs[7].id)).progress, 50);
  });

  it("finds its worker", async () => {
    await eventually(async () => (await queue.getWorkers()).length === 1, "the worker is listed");
  });

  it("delays jobs", async () => {
    const began = Date.now();
    const job = await queue.add("later", { value: 1 }, { delay: 500 });
    assert.equal(await job.getState(), "delayed");
    assert.equal(await job.waitUntilFinished(events, 45_000), 2);
    assert.ok(Date.now() - began >= 500);
  });

  it("tries again, and gives up", async () => {
    const backoff = { type: "exponential", delay: 20 };
    const job = await queue.add("again", { value: 3, failures: 2 }, { attempts: 3, backoff });
    assert.equal(await job.waitUntilFinished(events, 45_000), 6);
    const never = await queue.add("never", { failures: 9 }, { attempts: 2 });
    await assert.rejects(never.waitUntilFinished(events, 45_000), /not yet/);
    assert.equal(await never.isFailed(), true);
    assert.equal((await queue.getFailed())[0].attemptsMade, 2);
  });

  it("keeps priorities", async () => {
    await queue.pause();
    done.length = 0;
    const jobs = [];
    for (const priority of [5, 1, 3, 2, 4]) {
      jobs.push(await queue.add(`p${priority}`, { value: 1 }, { priority }));
    }
    assert.equal((await queue.getJobCounts("prioritized")).prioritized, 5);
    await queue.resume();
    await Promise.all(jobs.map((job) => job.waitUntilFinished(events, 45_000)));
    assert.deepEqual(done, ["p1", "p2", "p3", "p4", "p5"]);
  });

  it("repeats jobs", async () => {
    done.length = 0;
    await queue.upsertJobScheduler("tick", { every: 100 }, { name: "tick", data: { value: 1 } });
    await eventually(() => done.filter((name) => name === "tick").length >= 3, "three ticks");
    assert.equal((await queue.getJobSchedulers()).length, 1);
    assert.equal(await queue.removeJobScheduler("tick"), true);
  });

  it("runs children before their parent", async () => {
    done.length = 0;
    const flow = new FlowProducer({ connection: connection(2) });
    const child = (at) => ({ name: `child${at}`, queueName: name, data: { value: at } });
    const tree = await flow.add({ name: "parent", queueName: name, data: { value: 0 }, children: [1, 2, 3].map(child) });
    await tree.job.waitUntilFinished(events, 45_000);
    assert.equal(done.at(-1), "parent");
    assert.deepEqual(Object.values(await tree.job.getChildrenValues()).sort(), [2, 4, 6]);
    await flow.close();
  });
});

describe("a worker at each node", patience, () => {
  const start = (t, name, work, options = {}) => {
    const queue = new Queue(name, { connection: connection(0) });
    const errors = [];
    const workers = [0, 1, 2].map((at) =>
      new Worker(name, (job) => work(job, at), { connection: connection(at), ...options }).on("error", (e) => errors.push(e)),
    );
    t.after(async () => {
      await Promise.all([...workers, queue].map((part) => part.close()));
      assert.deepEqual(errors, []);
    });
    return queue;
  };
  const completes = (queue, count) => eventually(async () => (await queue.getCompletedCount()) === count, `${count} jobs`);

  it("runs each attempt of each job once, and leaves no key", async (t) => {
    const [name, attempts, busy] = [randomUUID(), [], new Set()];
    const work = async (job, at) => {
      attempts.push(`${job.data.n}.${job.attemptsMade}`);
      busy.add(at);
      await eventually(() => busy.size === 3, "every worker has a job");
      if (job.data.n % 5 === 0 && job.attemptsMade === 0) throw new Error("not yet");
    };
    const queue = start(t, name, work, { concurrency: 4 });
    const numbers = [...Array(100).keys()];
    const opts = (n) => ({ attempts: 2, backoff: 20, delay: n % 7 === 0 ? 50 : 0, priority: n % 3 });
    await Promise.all(numbers.map((n) => queue.add("job", { n }, opts(n))));
    await completes(queue, 100);
    const expected = numbers.flatMap((n) => (n % 5 === 0 ? [`${n}.0`, `${n}.1`] : [`${n}.0`]));
    assert.deepEqual(attempts.sort(), expected.sort());
    assert.equal((await queue.clean(0, 60, "completed")).length, 60);
    await queue.obliterate();
    const redis = new Redis(port(1));
    t.after(() => redis.disconnect());
    assert.deepEqual(await redis.keys(`bull:${name}:[0-9]*`), []);
  });

  it("adds up a flow over two queues", async (t) => {
    const [sums, leaves] = [randomUUID(), randomUUID()];
    const queue = start(t, sums, async (job) => Object.values(await job.getChildrenValues()).reduce((a, b) => a + b));
    start(t, leaves, async (job) => job.data.n);
    const flow = new FlowProducer({ connection: connection(2) });
    t.after(() => flow.close());
    const leaf = (n) => ({ name: "leaf", queueName: leaves, data: { n }, opts: { removeOnComplete: true } });
    const sum = (children) => ({ name: "sum", queueName: sums, children });
    const { job } = await flow.add(sum([0, 10, 20].map((tens) => sum([1, 2, 3, 4].map((n) => leaf(tens + n))))));
    await completes(queue, 4);
    assert.equal((await queue.getJob(job.id)).returnvalue, 150);
  });

  it("takes over the job of a worker that has gone", async (t) => {
    const name = randomUUID();
    const gone = new Worker(name, null, { connection: connection(1), lockDuration: 100, skipStalledCheck: true });
    const sender = new Queue(name, { connection: connection(2) });
    const { id } = await sender.add("job", {});
    assert.equal((await gone.getNextJob("token")).id, id);
    await Promise.all([gone.close(true), sender.close()]);
    const queue = start(t, name, async () => "rescued", { stalledInterval: 100 });
    await completes(queue, 1);
    assert.equal((await queue.getJob(id)).returnvalue, "rescued");
  });
});

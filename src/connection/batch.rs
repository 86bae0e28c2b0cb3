//! Connections that have input at the same time take each step together: all read, all run, all send.
//!
//! The kernel's work for one `recv` or `send` pushes the code and data of commands out of the processor's nearest
//! caches, and leaves it unable to predict the return from any function that was entered before. A request that comes
//! alone also waits for each memory access on the way to its entry. So one task of each worker makes the system calls
//! in flat loops, and runs the requests in between like those of one pipeline. This is batch scheduling (Larus and
//! Parkes, 2002). A connection's own task only waits, and takes over whatever cannot be done at once or be
//! parked (`parking.rs`). Batches that follow each other form a [`WorkerTurn`], so other nodes get one message for all.
//!
//! Invariant: connections run in the order in which their input was noticed, unless they have to line up behind slow requests
//! (`worker/line.rs`) or wait for admission (`admission.rs`), and none waits for input of another.

use super::admission::Admission;
use super::parking::Parking;
use super::{Behind, Shared};
use crate::cluster::link::WorkerTurn;
use crate::engine::run::strain;
use crate::process::uptime_ns;
use crate::worker::Worker;
use crate::worker::codec::Turn;
use crate::worker::prefetch::{Ahead, Input};
use crate::worker::tasks::spawn_local;
use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::poll_fn;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use tokio::task::coop::has_budget_remaining;

/// How many connections take their steps together at most. The first waits for its replies until all have run.
const MAX_MEMBERS: usize = 32;
/// Bytes read from a connection at a time. Once all together have read as many, further ones wait for the next batch.
const READ_SIZE: usize = 64 * 1024;

/// The connections of a worker that have input.
pub struct Batches {
    /// The worker.
    pub worker: Rc<Worker>,
    /// Those that are not part of a batch yet.
    waiting: RefCell<VecDeque<Shared>>,
    /// Wakes the task that serves them, if it has nothing to do.
    waker: Cell<Option<Waker>>,
    parking: Parking,
    pub(super) admission: Rc<Admission>,
    /// When input was first noticed since the last batch.
    noticed_ns: Cell<Option<u64>>,
}

/// The connections that take their steps together now.
struct Batch {
    /// Those that are about to run, each with the number of bytes that it has read.
    members: Vec<(Shared, usize)>,
    /// Their inputs, one after the other.
    bytes: Box<[u8]>,
    /// For each member, its part of `bytes`.
    inputs: Vec<Input>,
    /// Those that have run and are about to send, each with its part of `replies`.
    senders: Vec<(Shared, Range<usize>)>,
    replies: Vec<u8>,
    /// The seats of parked connections that are about to be looked at.
    woken: Vec<usize>,
    turn: Option<WorkerTurn>,
}

impl Batches {
    /// The batches of `worker`, and the task that serves them for ever.
    pub fn new(worker: Rc<Worker>) -> (Rc<Batches>, impl Future<Output = ()>) {
        let (waiting, waker, parking, noticed_ns) = Default::default();
        let admission = Admission::new(Rc::clone(&worker));
        let batches = Rc::new(Batches { worker, waiting, waker, parking, admission, noticed_ns });
        let batch = Batch {
            members: Vec::with_capacity(MAX_MEMBERS),
            bytes: vec![0; 2 * READ_SIZE].into(),
            inputs: Vec::with_capacity(MAX_MEMBERS),
            senders: Vec::with_capacity(MAX_MEMBERS),
            replies: Vec::new(),
            woken: Vec::new(),
            turn: None,
        };
        (Rc::clone(&batches), batches.serve(batch))
    }

    /// The time of arrival for input that is noticed now. Connections that are ready together share a reading of the clock.
    pub(super) fn noticed_ns(&self) -> u64 {
        let noticed_ns = self.noticed_ns.get().unwrap_or_else(uptime_ns);
        self.noticed_ns.set(Some(noticed_ns));
        noticed_ns
    }

    /// Has `connection` read with the next batch, which forms once all tasks that are ready now have run.
    pub(super) fn join(&self, connection: Shared) {
        self.waiting.borrow_mut().push_back(connection);
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }

    async fn serve(self: Rc<Self>, mut batch: Batch) {
        strain::watch();
        let this = Rc::clone(&self);
        spawn_local(async move { this.parking.sweep(&this.worker.state.cluster).await });
        loop {
            poll_fn(|task| self.poll_work(task, &mut batch.woken)).await;
            if !batch.woken.is_empty() {
                batch.resume(&self.parking);
            }
            if self.worker.state.cluster.is_on() && !self.waiting.borrow().is_empty() {
                batch.turn.get_or_insert_with(WorkerTurn::begin);
            }
            let bytes = batch.read(&mut self.waiting.borrow_mut());
            self.noticed_ns.set(None);
            let delayed_bytes = batch.run(&self).await;
            batch.send();
            // Delaying input is quick. If it cost a turn of the links, small requests would queue behind all that waits.
            let took_long = bytes - delayed_bytes > READ_SIZE / 2;
            let is_more = !self.waiting.borrow().is_empty();
            batch.turn.take_if(|turn| took_long || !is_more || turn.is_long());
            if took_long {
                // Other nodes may wait for this worker.
                tokio::task::yield_now().await;
            } else if is_more {
                // This renews tokio's budget.
                queue_up().await;
            }
        }
    }

    /// Ready once a connection has input, or a seat is woken. Puts such seats into `woken`.
    fn poll_work(&self, task: &mut Context<'_>, woken: &mut Vec<usize>) -> Poll<()> {
        if self.parking.has_parked() {
            self.parking.poll_woken(task, woken);
        }
        if woken.is_empty() && self.waiting.borrow().is_empty() {
            self.waker.set(Some(task.waker().clone()));
            return Poll::Pending;
        }
        Poll::Ready(())
    }

    /// Has the input of these `members` of a batch, and of all that wait for one, searched for slow commands before it runs.
    #[cold]
    fn hold_back(&self, members: &[(Shared, usize)]) {
        let waiting = self.waiting.borrow();
        for connection in members.iter().map(|(member, _)| member).chain(waiting.iter()).rev() {
            let mut connection = connection.borrow_mut();
            // An earlier call has dealt with those before it.
            if connection.behind == Behind::SlowRequests {
                break;
            }
            if !connection.waits() {
                connection.behind = Behind::SlowRequests;
            }
        }
    }

    /// Parks a connection whose own task has run its turn; false if that task has to wait instead.
    pub(super) fn park(&self, connection: &Shared) -> bool {
        let was_empty = !self.parking.has_parked();
        let is_parked = self.parking.park(connection);
        // The task of the batches does not listen to the seats while all are free.
        if let Some(waker) = (is_parked && was_empty).then(|| self.waker.take()).flatten() {
            waker.wake();
        }
        is_parked
    }
}

impl Batch {
    /// Takes in the first connections that are `waiting`, and has them read. Returns how many bytes they have.
    fn read(&mut self, waiting: &mut VecDeque<Shared>) -> usize {
        let (mut filled, mut bytes) = (0, 0);
        // tokio's budget ends the reads of a TLS client that sends records without end, and no bytes in them.
        while has_budget_remaining()
            && self.members.len() < MAX_MEMBERS
            && bytes < READ_SIZE
            && let Some(connection) = waiting.pop_front()
        {
            let (read, input) = {
                let mut connection = connection.borrow_mut();
                let (read, placed) = connection.read(&mut self.bytes[filled..][..READ_SIZE]);
                (read, connection.input_at(filled..filled + placed))
            };
            (filled, bytes) = (input.range.end, bytes + read.max(input.range.len()));
            self.inputs.push(input);
            self.members.push((connection, read));
        }
        bytes
    }

    /// Runs what the members have read, and lets those go whose replies are not held. Returns how many of the bytes wait for admission.
    async fn run(&mut self, batches: &Batches) -> usize {
        let mut delayed_bytes = 0;
        let mut ahead = Ahead::new(&self.bytes, &self.inputs);
        let mut members = self.members.drain(..);
        while let Some((connection, read)) = members.next() {
            let start = self.replies.len();
            // A panic in a command ends only the connection that sent it.
            let run =
                || connection.borrow_mut().take_in(&batches.admission, read, &mut ahead, &mut self.replies);
            let turn = catch_unwind(AssertUnwindSafe(run)).unwrap_or_else(|_| connection.borrow_mut().lose());
            ahead.pass_input();
            if self.replies.len() > start {
                self.senders.push((connection, start..self.replies.len()));
                continue;
            }
            if turn == Turn::AwaitNodes && batches.parking.park(&connection) {
                continue;
            }
            if turn == Turn::Again && connection.borrow().has_to_wait() {
                delayed_bytes += read;
            }
            // Before the next one runs, its task has to run a script, to queue it, or to take it off all queues.
            let is_urgent =
                matches!(turn, Turn::OnStack | Turn::Paused | Turn::Close) || connection.borrow().has_ended;
            connection.borrow_mut().leave_batch(turn);
            drop(connection);
            if is_urgent {
                queue_up().await;
                self.turn.take_if(|turn| turn.is_long());
            }
            // The command that makes a break due cuts its turn short, so turns that are held or parked need no test.
            if turn != Turn::Done && strain::is_break_due() {
                batches.hold_back(members.as_slice());
            }
        }
        self.inputs.clear();
        delayed_bytes
    }

    /// Completes and sends the replies of the parked connections that were woken, unless they still wait.
    fn resume(&mut self, parking: &Parking) {
        for at in 0..self.woken.len() {
            let start = self.replies.len();
            let Some((connection, turn)) = parking.resume(self.woken[at], &mut self.replies) else {
                continue;
            };
            if self.replies.len() > start {
                self.senders.push((connection, start..self.replies.len()));
            } else {
                connection.borrow_mut().leave_batch(turn);
            }
            if self.senders.len() == MAX_MEMBERS {
                self.send();
            }
        }
        self.woken.clear();
        self.send();
    }

    /// Sends the replies that are held, and lets their connections go.
    fn send(&mut self) {
        if self.senders.is_empty() {
            return;
        }
        let now_ns = uptime_ns();
        for (connection, replies) in &self.senders {
            connection.borrow_mut().send_held(&self.replies[replies.clone()], now_ns);
        }
        for (connection, _) in self.senders.drain(..) {
            let mut connection = connection.borrow_mut();
            let turn = connection.has_sent(Turn::Done);
            connection.leave_batch(turn);
        }
        self.replies.clear();
    }
}

/// Goes on after the tasks that are ready now. [`tokio::task::yield_now`] would ask the kernel for more of them.
async fn queue_up() {
    let mut is_queued = false;
    poll_fn(|task| {
        if std::mem::replace(&mut is_queued, true) {
            return Poll::Ready(());
        }
        task.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;
    use crate::connection::Connection;
    use crate::connection::socket::Stream;
    use crate::engine::client::Client;
    use crate::state::State;
    use crate::worker::codec::Protocol;
    use std::sync::Arc;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::UnixStream;
    use tokio::runtime::{Builder, LocalOptions};
    use tokio::task::spawn_local;

    /// Runs `test` with `count` clients of a worker that has the same thread: whatever they send before one of them
    /// waits, arrives at the same time and in this order.
    fn with_clients(count: usize, test: impl AsyncFnOnce(Vec<UnixStream>)) {
        let runtime =
            Builder::new_current_thread().enable_all().build_local(LocalOptions::default()).unwrap();
        let worker = Worker::new(
            Arc::new(State::new(Config::default(), 1, crate::command::server::acl::catalogue())),
            0,
        );
        let (batches, serve) = Batches::new(Rc::clone(&worker));
        runtime.block_on(async {
            spawn_local(serve);
            let mut clients = Vec::new();
            for _ in 0..count {
                let (mut stream, served) = UnixStream::pair().unwrap();
                let shared = worker.state.clients.add(String::new(), String::new(), 0);
                let client = Client::new(shared, Arc::clone(worker.state.acl.default_user()));
                let connection =
                    Connection::new(Rc::clone(&worker), Stream::Unix(served), Protocol::Resp, client);
                spawn_local(connection.serve(Rc::clone(&batches)));
                stream.write_all(b"PING\r\n").await.unwrap();
                expect(&mut stream, "+PONG\r\n").await;
                clients.push(stream);
            }
            // The kernel would report the last client first, for what it has read.
            tokio::task::yield_now().await;
            let done = tokio::time::timeout(std::time::Duration::from_secs(60), test(clients));
            done.await.expect("no client waits for ever");
        });
    }

    fn send(client: &UnixStream, line: &str) {
        assert_eq!(client.try_write(format!("{line}\r\n").as_bytes()).unwrap(), line.len() + 2);
    }

    async fn expect(client: &mut UnixStream, reply: &str) {
        let mut got = vec![0; reply.len()];
        client.read_exact(&mut got).await.unwrap();
        assert_eq!(String::from_utf8_lossy(&got), reply);
    }

    #[test]
    fn requests_and_scripts_run_in_the_order_of_their_arrival() {
        with_clients(3 * MAX_MEMBERS, async |mut clients| {
            let requests =
                ["INCR n", "*2\r\n$4\r\nINCR\r\n$1\r\nn", "EVAL \"return redis.call('INCR', 'n')\" 0"];
            clients.iter().zip(requests.iter().cycle()).for_each(|(client, request)| send(client, request));
            for (before, client) in clients.iter_mut().enumerate() {
                expect(client, &format!(":{}\r\n", before + 1)).await;
            }
        });
    }

    const SLOW_INCR: &str = "EVAL \"for i = 1, 1e6 do end return redis.call('INCR', 'n')\" 0";

    /// How many [`SLOW_INCR`]s have run.
    async fn progress(client: &mut UnixStream) -> usize {
        send(client, "DECRBY n 0");
        let mut reply = [0; 32];
        let len = client.read(&mut reply).await.unwrap();
        std::str::from_utf8(&reply[1..len - 2]).unwrap().parse().unwrap()
    }

    #[test]
    fn a_quick_request_overtakes_a_backlog_of_slow_ones() {
        with_clients(3 * MAX_MEMBERS, async |mut clients| {
            let mut bystander = clients.pop().unwrap();
            clients.iter().for_each(|client| send(client, SLOW_INCR));
            assert!(progress(&mut bystander).await < clients.len());
            for client in &mut clients {
                expect(client, ":").await;
            }
            assert_eq!(progress(&mut bystander).await, clients.len());
        });
    }

    /// When many clients are woken together, the worker must look at its sockets before all of them have run.
    #[test]
    fn new_input_is_served_between_the_slow_requests_of_woken_clients() {
        with_clients(3 * MAX_MEMBERS, async |mut clients| {
            let mut bystander = clients.pop().unwrap();
            for client in &mut clients {
                send(client, &format!("PING\r\nXREAD BLOCK 0 STREAMS news $\r\n{SLOW_INCR}"));
                expect(client, "+PONG\r\n").await;
            }
            send(&bystander, "XADD news 1-1 a b");
            expect(&mut bystander, "$3\r\n1-1\r\n").await;
            let mut seen = Vec::new();
            while seen.last() != Some(&clients.len()) {
                seen.push(progress(&mut bystander).await);
                seen.dedup();
            }
            assert!(seen.len() > 5, "{seen:?}");
        });
    }

    #[test]
    fn a_blocked_client_that_has_just_gone_takes_no_element() {
        with_clients(2, async |mut clients| {
            send(&clients[0], "PING\r\nBLPOP queue 0");
            expect(&mut clients[0], "+PONG\r\n").await;
            clients[0].shutdown().await.unwrap();
            send(&clients[1], "RPUSH queue a\r\nLLEN queue");
            expect(&mut clients[1], ":1\r\n:1\r\n").await;
        });
    }

    #[test]
    fn a_request_that_has_just_been_paused_goes_on_before_it_is_unblocked() {
        with_clients(2, async |mut clients| {
            send(&clients[0], "CLIENT ID");
            let mut id = [0; 32];
            let len = clients[0].read(&mut id).await.unwrap();
            let id = std::str::from_utf8(&id[1..len - 2]).unwrap();
            send(&clients[1], "CLIENT PAUSE 60000 WRITE");
            expect(&mut clients[1], "+OK\r\n").await;
            tokio::task::yield_now().await;
            send(&clients[0], "BLPOP queue 0");
            send(&clients[1], &format!("CLIENT UNPAUSE\r\nCLIENT UNBLOCK {id}"));
            expect(&mut clients[1], "+OK\r\n:1\r\n").await;
        });
    }

    #[test]
    fn held_replies_that_the_socket_does_not_take_are_sent_later() {
        with_clients(1, async |mut clients| {
            let (text, times) = ("x".repeat(3000), 1000);
            for turn in 0..times {
                send(&clients[0], &format!("ECHO {turn:04}{text}"));
                tokio::task::yield_now().await;
                tokio::task::yield_now().await;
            }
            for turn in 0..times {
                expect(&mut clients[0], &format!("$3004\r\n{turn:04}{text}\r\n")).await;
            }
        });
    }
}

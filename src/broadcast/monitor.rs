//! MONITOR: brings a client the lines of all nodes.
//!
//! Each member and gateway keeps its lines for the client (`state/clients/monitors.rs`), whose node asks for them again and again.
//! A question says how many bytes have arrived, so a late or lost answer loses no line.
//!
//! Nothing that Redis sends could tell of a gap, so a plain MONITOR is closed at one. MONITOR EACH is told of it, and goes on.

use super::gateways;
use super::survey::{self, ANSWER_TIMEOUT, Silence, name_of, others};
use crate::cluster::metadata::NodeId;
use crate::ordered::{VecMap, VecSet};
use crate::state::State;
use crate::state::clients::monitors::{PART_BYTES, Position, Watch, with_label};
use crate::state::clients::waiting::Waiter;
use crate::state::clients::{ClientShared, Mail};
use crate::state::cluster::gateways::FORGET_NS;
use crate::state::sync::event_count::EventCount;
use crate::transport::data::{is_down, kind, link};
use crate::worker::tasks::erased;
use crate::worker::{Worker, mail};
use bytes::Bytes;
use futures_util::future::join_all;
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{sleep, timeout};

/// How often members are asked for their lines, and how often gateways, of which there may be hundreds.
const MEMBER_INTERVAL: Duration = Duration::from_millis(20);
const GATEWAY_INTERVAL: Duration = Duration::from_millis(100);
/// What a node answers in place of lines if it has dropped some.
const DROPPED: &[u8] = b"-";

/// What a watcher says when it asks for lines.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Progress {
    /// Whether it tells the fields below.
    #[prost(bool, tag = "1")]
    is_told: bool,
    /// The nodes that have answered before, and how many bytes it has of each.
    #[prost(fixed64, repeated, tag = "2")]
    nodes: Vec<NodeId>,
    #[prost(uint64, repeated, tag = "3")]
    received_bytes: Vec<u64>,
    /// Whether it wants no more lines.
    #[prost(bool, tag = "4")]
    has_ended: bool,
}

/// Answers the question of a `watcher`.
pub(super) fn lines_for(state: &State, watcher: u64, progress: &Progress) -> Vec<u8> {
    if progress.has_ended {
        state.monitors.forget(watcher);
        return Vec::new();
    }
    let mut received = progress.nodes.iter().zip(&progress.received_bytes);
    let position = match received.find(|(node, _)| **node == state.cluster.me()) {
        Some((_, bytes)) => Position::At(*bytes),
        None if progress.is_told => Position::Start,
        None => Position::Untold,
    };
    state.monitors.lines_for(watcher, position).unwrap_or_else(|| DROPPED.into())
}

/// A client that watches all nodes.
struct Watcher {
    worker: Rc<Worker>,
    client: Arc<ClientShared>,
    watch: Arc<Watch>,
    /// How many members have yet to begin keeping lines. The gateways count as one more.
    unready: EventCount,
    /// Whether the client has its OK, which no line may precede.
    is_answered: Cell<bool>,
    /// The error for the latest node that was silent before that.
    obstacle: RefCell<Option<String>>,
}

/// The lines of one process.
#[derive(Default)]
struct Source {
    name: String,
    /// `None` before its first answer.
    received_bytes: Option<u64>,
    /// The beginning of a line.
    partial: Vec<u8>,
    /// Whether the client has been told that it is silent.
    is_silent: bool,
    /// When a gateway was last there.
    seen_ns: u64,
}

impl Source {
    fn start_over(&mut self) {
        (self.received_bytes, self.partial) = (None, Vec::new());
    }
}

/// Answers `waiter` once all nodes keep their lines, and passes these on until it is no monitor any more. With the `label` of this
/// node, each line names its node.
pub(super) async fn watch(worker: Rc<Worker>, waiter: Arc<Waiter>, label: Option<String>) {
    let watcher = Rc::new(Watcher {
        worker,
        client: Arc::clone(&waiter.client),
        watch: Arc::new(Watch { watcher: fastrand::u64(..), label, ended: EventCount::default() }),
        unready: EventCount::default(),
        is_answered: Cell::new(false),
        obstacle: RefCell::default(),
    });
    // The first of these counts the nodes that the second waits for.
    tokio::select! {
        biased;
        () = watcher.follow_all() => {}
        () = watcher.serve(&waiter) => {}
    }
    watcher.take_leave().await;
}

impl Watcher {
    /// Answers `waiter`, and is ready when its client is no monitor.
    async fn serve(&self, waiter: &Waiter) {
        let state = &self.worker.state;
        // By then, a node that has died is marked down, and a gateway that hangs is left out.
        let limit = state.cluster.stretched(4 * ANSWER_TIMEOUT);
        if timeout(limit, self.unready.wait_for(|unready| unready == 0)).await.is_err() {
            let obstacle = self.obstacle.take().unwrap_or_else(|| Silence::after(limit).error("*"));
            let error = format!("{obstacle}; MONITOR EACH shows the nodes that answer");
            return mail::answer(&self.worker, waiter, Duration::ZERO, |out| out.error(error));
        }
        if waiter.is_over() {
            return;
        }
        // The connection runs on this thread, so the reply cannot leave before the client is a monitor.
        mail::answer(&self.worker, waiter, Duration::ZERO, |out| out.ok());
        state.monitors.add(&self.client, Some(Arc::clone(&self.watch)));
        self.is_answered.set(true);
        self.watch.ended.wait_for(|ended| ended == 1).await;
    }

    /// Follows the gateways and each member, for ever.
    async fn follow_all(self: &Rc<Self>) {
        let (state, mut followed, mut tasks) = (&self.worker.state, VecMap::new(), JoinSet::new());
        self.unready.increase();
        tasks.spawn_local(erased(Rc::clone(self).follow_gateways()));
        loop {
            let seen = state.cluster.version();
            while tasks.try_join_next().is_some() {}
            followed.retain(|_, task: &mut AbortHandle| !task.is_finished());
            for (node, _) in others(state) {
                followed.entry(node).or_insert_with(|| {
                    self.unready.increase();
                    tasks.spawn_local(erased(Rc::clone(self).follow(node)))
                });
            }
            state.cluster.newer(seen).await;
        }
    }

    /// Passes on the lines of `node` while it is a member.
    async fn follow(self: Rc<Self>, node: NodeId) {
        let (state, mut is_ready) = (&self.worker.state, false);
        let (mut source, mut process) = (Source { name: name_of(state, node), ..Source::default() }, 0);
        loop {
            let limit = state.cluster.stretched(ANSWER_TIMEOUT);
            let answer = tokio::select! {
                biased;
                () = is_down(&self.worker, node) => Err(Silence::without_link(state, node)),
                answer = timeout(limit, self.ask(node, &mut source, &mut process)) => {
                    answer.map_err(|_| Silence::after(limit))
                }
            };
            // The clients of a node that is down reach no keys, and it keeps their lines before it serves again.
            let is_missed = answer.is_err() && state.cluster.map().is_up(node);
            if let (true, Err(silence)) = (is_missed, &answer) {
                self.note_gap(&source, silence);
            }
            let has_more = self.take(&mut source, answer.as_deref());
            if (!is_missed || self.is_labelled()) && !std::mem::replace(&mut is_ready, true) {
                self.unready.decrease();
            }
            if is_ready && !state.cluster.map().members.contains_key(&node) {
                return;
            }
            if !has_more {
                sleep(MEMBER_INTERVAL).await;
            }
        }
    }

    /// Asks a member until it answers. `process` is the one whose lines `source` counts.
    async fn ask(&self, node: NodeId, source: &mut Source, process: &mut u64) -> Bytes {
        loop {
            if let Some(sender) = link(&self.worker, node).await {
                let incarnation = sender.peer().incarnation;
                if std::mem::replace(process, incarnation) != incarnation {
                    source.start_over();
                }
                let question = self.question([(&node, &*source)].into_iter());
                if let Ok(answer) = sender.request(kind::SURVEY, &question).await {
                    return answer;
                }
            }
            sleep(MEMBER_INTERVAL).await;
        }
    }

    /// Passes on the lines of all other gateways.
    async fn follow_gateways(self: Rc<Self>) {
        let (state, mut is_ready) = (&self.worker.state, false);
        let mut sources = VecMap::<NodeId, Source>::new();
        loop {
            let answers = gateways::ask_all(&self.worker, &self.question(sources.iter()), false).await;
            let (now_ns, mut is_complete, mut has_more) = (state.cluster.now_ns(), answers.is_ok(), false);
            for answer in answers.iter().flatten() {
                let (source, bytes) = (sources.entry(answer.node).or_default(), answer.bytes(state));
                (source.name, source.seen_ns) = (answer.name.clone(), now_ns);
                is_complete &= bytes.is_ok();
                has_more |= self.take(source, bytes.as_deref());
            }
            let present = VecSet::from_iter(answers.iter().flatten().map(|answer| answer.node));
            let gone = Silence::Unreachable("it has stopped, or its link has ended".into());
            for (_, source) in sources.iter_mut().filter(|(node, _)| !present.contains(*node)) {
                self.take(source, Err(answers.as_ref().err().unwrap_or(&gone)));
            }
            sources.retain(|_, source| now_ns - source.seen_ns < FORGET_NS);
            if (is_complete || self.is_labelled()) && !std::mem::replace(&mut is_ready, true) {
                self.unready.decrease();
            }
            if !has_more {
                sleep(GATEWAY_INTERVAL).await;
            }
        }
    }

    fn question<'s>(&self, sources: impl Iterator<Item = (&'s NodeId, &'s Source)>) -> Vec<u8> {
        let (nodes, received_bytes) =
            sources.filter_map(|(node, source)| Some((*node, source.received_bytes?))).unzip();
        survey::for_lines(
            self.watch.watcher,
            Progress { is_told: true, nodes, received_bytes, has_ended: false },
        )
    }

    /// Passes on the `answer` of a `source`. Returns whether that has more lines already.
    fn take(&self, source: &mut Source, answer: Result<&[u8], &Silence>) -> bool {
        let part = match answer {
            Ok(DROPPED) => {
                let silence =
                    Silence::Unreachable("its lines come too fast, or were not fetched in time".into());
                source.start_over();
                self.note_gap(source, &silence);
                return self.take(source, Err(&silence));
            }
            Ok(part) => part,
            Err(silence) if !self.is_answered.get() => {
                self.obstacle.replace(Some(silence.error(&source.name)));
                return false;
            }
            Err(silence) => {
                if self.is_labelled() && !std::mem::replace(&mut source.is_silent, true) {
                    self.push(format!("+{}\r\n", silence.error(&source.name)).as_bytes());
                }
                return false;
            }
        };
        if std::mem::take(&mut source.is_silent) {
            self.push(format!("+REACHED node {}\r\n", source.name).as_bytes());
        }
        *source.received_bytes.get_or_insert(0) += part.len() as u64;
        let (whole, rest) = part.split_at(memchr::memrchr(b'\n', part).map_or(0, |end| end + 1));
        if !whole.is_empty() {
            let lines = [&std::mem::take(&mut source.partial), whole].concat();
            if self.is_labelled() {
                let each = lines.split_inclusive(|byte| *byte == b'\n');
                each.for_each(|line| self.push(&with_label(line, &source.name)));
            } else {
                self.push(&lines);
            }
        }
        source.partial.extend_from_slice(rest);
        part.len() >= PART_BYTES
    }

    /// Closes a plain monitor, as it misses lines of `source`.
    fn note_gap(&self, source: &Source, why: &Silence) {
        if self.is_answered.get() && !self.is_labelled() && !self.client.is_closed() {
            let ClientShared { id, addr, .. } = &*self.client;
            tracing::warn!(
                "closing monitor {id} ({addr}), which would miss requests: {}",
                why.error(&source.name)
            );
            self.worker.state.clients.kill(&self.client);
        }
    }

    fn is_labelled(&self) -> bool {
        self.watch.label.is_some()
    }

    fn push(&self, lines: &[u8]) {
        if self.is_answered.get() && self.watch.ended.get() == 0 {
            self.client.send(Mail::Push(lines.into()));
        }
    }

    /// Tells all nodes to keep no more lines. One that does not hear this finds out some seconds later.
    async fn take_leave(&self) {
        let worker = &self.worker;
        let progress = Progress { is_told: true, has_ended: true, ..Progress::default() };
        let question = survey::for_lines(self.watch.watcher, progress);
        let tell = async |node| link(worker, node).await?.request(kind::SURVEY, &question).await.ok();
        let members = join_all(others(&worker.state).into_iter().map(|(node, _)| tell(node)));
        let all = async { tokio::join!(members, gateways::ask_all(worker, &question, false)) };
        let _ = timeout(ANSWER_TIMEOUT, all).await;
    }
}

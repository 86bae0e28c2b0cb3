//! MONITOR EACH: brings a client the lines of all nodes.
//!
//! The client's node opens a link of its own to each member. There a monitor without a connection receives the lines,
//! which travel as a stream of bytes, as one may be larger than a frame. Gateways accept no links, so their monitors keep the
//! lines until they are asked for them.

use super::gateways;
use super::survey::{self, ANSWER_TIMEOUT, Silence, others};
use crate::cluster::link::{Frame, Sender};
use crate::cluster::metadata::NodeId;
use crate::ordered::{VecMap, VecSet};
use crate::state::State;
use crate::state::clients::monitors::with_label;
use crate::state::clients::waiting::Waiter;
use crate::state::clients::{ClientShared, Mail, client_flag};
use crate::state::sync::event_count::EventCount;
use crate::transport::data::{connect, kind};
use crate::worker::tasks::{erased, spawn_local};
use crate::worker::{Worker, mail};
use std::future::poll_fn;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

/// Delay before a new attempt to watch a node, and how often a node checks that it is still watched.
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// How often gateways are asked for their lines.
const FETCH_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum bytes of lines in a frame.
const FRAME_BYTES: usize = 64 << 10;
/// A node with more bytes of unsent lines ends the link.
const MAX_BACKLOG_BYTES: usize = 32 << 20;
/// A gateway with more bytes of lines drops them. They travel as one answer, which a member copies several times.
const MAX_KEPT_BYTES: usize = 4 << 20;
/// So many gateways are remembered, in case those that have gone come back.
const MAX_KNOWN: usize = 4096;
/// What a gateway answers in place of lines if it has dropped some.
const OVERFLOWED: &[u8] = b"-";

/// A client that watches all nodes.
struct Watcher {
    worker: Rc<Worker>,
    client: Arc<ClientShared>,
    /// How many nodes have been tried.
    tried: EventCount,
    /// 1 once the client has its reply, which no line may precede.
    answered: EventCount,
}

/// Answers `waiter` once all nodes have been asked for their lines, and passes these on until it is no monitor any more.
/// `own` is this node's address.
pub(super) async fn watch(worker: Rc<Worker>, waiter: Arc<Waiter>, own: String) {
    let (tried, answered) = Default::default();
    let watcher =
        Rc::new(Watcher { worker: Rc::clone(&worker), client: Arc::clone(&waiter.client), tried, answered });
    let (state, mut followed, mut tasks) = (&worker.state, VecSet::new(), JoinSet::new());
    tasks.spawn_local(erased(Rc::clone(&watcher).follow_gateways()));
    let mut follow_members = || {
        let members = others(state);
        followed.retain(|node| members.iter().any(|(member, _)| member == node));
        for (node, address) in members.into_iter().filter(|(node, _)| followed.insert(*node)) {
            tasks.spawn_local(erased(Rc::clone(&watcher).follow(node, address)));
        }
        followed.len() as u64
    };
    let (mut seen, count) = (state.cluster.version(), follow_members());
    // The gateways count as one more.
    watcher.tried.wait_for(|tried| tried > count).await;
    if waiter.is_over() {
        return;
    }
    mail::answer(&worker, &waiter, Duration::ZERO, |out| out.ok());
    watcher.answered.set(1);
    let ended = state.monitors.add_labelled(&waiter.client, own);
    loop {
        tokio::select! {
            () = ended.wait_for(|ended| ended == 1) => return,
            () = state.cluster.newer(seen) => seen = state.cluster.version(),
        }
        follow_members();
    }
}

impl Watcher {
    /// Passes on the lines of `node` while it is a member, and says when there is a gap in them.
    async fn follow(self: Rc<Self>, node: NodeId, address: String) {
        let (mut is_tried, mut has_gap) = (false, false);
        while self.worker.state.cluster.map().members.contains_key(&node) {
            let begun = || {
                if !std::mem::replace(&mut is_tried, true) {
                    self.tried.increase();
                }
                if std::mem::take(&mut has_gap) {
                    self.push(format!("+REACHED node {address}\r\n").as_bytes());
                }
            };
            let silence = self.listen(node, &address, begun).await;
            if !std::mem::replace(&mut is_tried, true) {
                self.tried.increase();
            }
            self.answered.wait_for(|answered| answered == 1).await;
            if !std::mem::replace(&mut has_gap, true) {
                self.push(format!("+{}\r\n", silence.error(&address)).as_bytes());
            }
            sleep(RETRY_DELAY).await;
        }
        if !is_tried {
            self.tried.increase();
        }
    }

    /// Passes on the lines of `node` until the link ends. Calls `begun` once the node sends them.
    async fn listen(&self, node: NodeId, address: &str, begun: impl FnOnce()) -> Silence {
        let state = &self.worker.state;
        let Some(link) = connect(&self.worker, node).await else { return Silence::without_link(state, node) };
        let (sender, mut partial) = (link.sender(), Vec::new());
        let hearing = link.run(|_, frame| {
            let whole = memchr::memrchr(b'\n', &frame.payload).map(|end| partial.len() + end + 1);
            partial.extend_from_slice(&frame.payload);
            if let Some(whole) = whole {
                let rest = partial.split_off(whole);
                self.push(&std::mem::replace(&mut partial, rest));
            }
        });
        let asking = async {
            let limit = state.cluster.stretched(ANSWER_TIMEOUT);
            match timeout(limit, sender.request(kind::MONITOR, address.as_bytes())).await {
                Ok(Ok(_)) => begun(),
                Ok(Err(error)) => return Silence::Unreachable(error.to_string()),
                Err(_) => return Silence::after(limit),
            }
            std::future::pending().await
        };
        tokio::select! {
            end = hearing => Silence::Unreachable(end.to_string()),
            silence = asking => silence,
        }
    }

    /// Passes on the lines of all other gateways, and says when there may be a gap in them.
    async fn follow_gateways(self: Rc<Self>) {
        let (state, question) = (&self.worker.state, survey::for_lines(fastrand::u64(..)));
        // An answer takes the lines away, so no question is sent twice. The first has the gateways begin to keep them.
        let ask = || gateways::ask_all(&self.worker, &question, true);
        let mut answers = ask().await;
        self.tried.increase();
        self.answered.wait_for(|answered| answered == 1).await;
        // The gateways so far, and whether each has answered in the last round.
        let mut known = VecMap::<String, bool>::new();
        loop {
            let mut before = std::mem::take(&mut known);
            let lost = answers.as_ref().err().cloned();
            for answer in answers.unwrap_or_default() {
                let lines = answer.bytes(state).and_then(|lines| match lines {
                    OVERFLOWED => Err(Silence::Unreachable("its lines come too fast".into())),
                    lines => Ok(lines),
                });
                self.note_change(&answer.name, before.remove(&answer.name), lines.as_ref().err());
                known.insert(answer.name.clone(), lines.is_ok());
                let each = lines.unwrap_or_default().split_inclusive(|byte| *byte == b'\n');
                each.for_each(|line| self.push(&with_label(line, &answer.name)));
            }
            let gone = Silence::Unreachable("it has stopped, or its link has ended".into());
            for (name, has_answered) in before {
                self.note_change(&name, Some(has_answered), lost.as_ref().or(Some(&gone)));
                known.extend((known.len() < MAX_KNOWN).then_some((name, false)));
            }
            sleep(FETCH_INTERVAL).await;
            answers = ask().await;
        }
    }

    /// Says if the gateway with this `name` has fallen silent or is back, given whether it `had_answered` in the last round.
    fn note_change(&self, name: &str, had_answered: Option<bool>, silence: Option<&Silence>) {
        match (had_answered, silence) {
            (Some(false), None) => self.push(format!("+REACHED node {name}\r\n").as_bytes()),
            (Some(true) | None, Some(silence)) => {
                self.push(format!("+{}\r\n", silence.error(name)).as_bytes())
            }
            _ => {}
        }
    }

    fn push(&self, lines: &[u8]) {
        if self.answered.get() == 1 {
            self.client.send(Mail::Push(lines.into()));
        }
    }
}

/// At a gateway: takes the lines that are kept for a `watcher`, and keeps further ones while that goes on asking.
pub(super) fn lines_for(state: &Arc<State>, watcher: u64) -> Vec<u8> {
    let mut all = state.cluster.sponsor.watchers.lock();
    let (client, asked_ns) = all.entry(watcher).or_insert_with(|| {
        let client = state.clients.detached();
        state.monitors.add(&client);
        spawn_local(end_when_unasked(Arc::clone(state), watcher, Arc::clone(&client)));
        (client, 0)
    });
    if !client.has_flag(client_flag::MONITOR) || client.inbox_bytes() > MAX_KEPT_BYTES {
        state.monitors.remove(client);
        all.remove(&watcher);
        return OVERFLOWED.into();
    }
    *asked_ns = state.cluster.now_ns();
    let mut lines = Vec::new();
    while let Some(Mail::Push(line)) = client.receive() {
        lines.extend_from_slice(&line);
    }
    lines
}

async fn end_when_unasked(state: Arc<State>, watcher: u64, client: Arc<ClientShared>) {
    let (cluster, watchers) = (&state.cluster, &state.cluster.sponsor.watchers);
    // A watcher that takes longer has told its client of a gap.
    let limit_ns = 2 * cluster.stretched(ANSWER_TIMEOUT).as_nanos() as u64;
    loop {
        sleep(RETRY_DELAY).await;
        let mut all = watchers.lock();
        let Some((_, asked_ns)) = all.get(&watcher).filter(|(own, _)| own.id == client.id) else { return };
        let is_unasked = cluster.now_ns().saturating_sub(*asked_ns) > limit_ns;
        if is_unasked || client.is_closed() || client.inbox_bytes() > MAX_KEPT_BYTES {
            state.monitors.remove(&client);
        }
        if is_unasked {
            all.remove(&watcher);
        }
    }
}

/// Sends this node's lines to the node that has asked for them in `frame`, until the link ends.
pub(crate) async fn asked(state: Arc<State>, sender: Sender, frame: Frame) {
    let client = state.clients.detached();
    state.monitors.add_labelled(&client, String::from_utf8_lossy(&frame.payload).into_owned());
    sender.reply(frame.id, &[]);
    let sending = async {
        loop {
            poll_fn(|task| {
                client.wake_with(task.waker());
                if client.has_mail() { Poll::Ready(()) } else { Poll::Pending }
            })
            .await;
            let mut lines = Vec::new();
            while lines.len() < FRAME_BYTES
                && let Some(Mail::Push(line)) = client.receive()
            {
                lines.extend_from_slice(&line);
            }
            for part in lines.chunks(FRAME_BYTES) {
                if sender.send(kind::MONITORED, part).await.is_err() {
                    return;
                }
            }
            tokio::task::yield_now().await;
        }
    };
    let checking = async {
        while sender.closed().is_none() && !client.is_closed() && client.inbox_bytes() <= MAX_BACKLOG_BYTES {
            sleep(RETRY_DELAY).await;
        }
    };
    tokio::select! {
        biased;
        () = sending => {}
        () = checking => {}
    }
    state.monitors.remove(&client);
    sender.close();
}

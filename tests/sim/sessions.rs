//! Clients that send pipelines, and may keep their connection for further ones. What they send is up to a [`Workload`].
//!
//! They never give up: unless its node ends, every pipeline must be answered.

use crate::sockets::{self, Said, Socket};
use crate::world::{MS, Then, World};
use crate::{bulk, expiry, flushes, hot, lists, messages, pipelines, tracking, transfers};
use shoal_testkit::Value;
use std::collections::BTreeMap;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Workload {
    /// See `lists.rs`.
    Lists,
    /// See `bulk.rs`.
    Bulk,
    /// See `flushes.rs`.
    Flushes,
    /// See `hot.rs`.
    Hot,
    /// See `pipelines.rs`.
    Pipelines,
    /// See `messages.rs`, `tracking.rs` and `expiry.rs`.
    Messages,
}

/// A client's connection.
#[derive(Clone)]
pub struct Session {
    /// The node, and the number of its process.
    owner: (usize, u64),
    pub socket: Socket,
    /// Whether its last pipeline has begun with WATCH.
    is_watching: bool,
}

impl Session {
    pub fn node(&self) -> usize {
        self.owner.0
    }

    pub fn is_open(&self, w: &World) -> bool {
        w.nodes[self.node()].life == self.owner.1 && !self.socket.borrow().is_closed
    }
}

/// The replies to a pipeline, and when it was sent.
pub struct Replies {
    pub sent: u64,
    pub all: Vec<Said>,
}

impl Replies {
    /// Whether every command has its reply.
    pub fn are_complete(&self) -> bool {
        self.all.iter().all(|said| matches!(said, Said::Reply(_)))
    }
}

/// A pipeline in progress.
struct Open {
    session: Session,
    sent: u64,
    lines: Vec<String>,
    then: Then<(Session, Replies)>,
}

/// How many commands had which outcome, to show what a run has tested.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    answered: u64,
    pub unanswered: u64,
    pops: u64,
    flushes: u64,
    broken_watches: u64,
    committed_watches: u64,
    pub closed_subscribers: u64,
    pub messages: u64,
    pub invalidations: u64,
    pub expiries: u64,
}

impl Counts {
    pub fn add(&mut self, more: Counts) {
        self.answered += more.answered;
        self.unanswered += more.unanswered;
        self.pops += more.pops;
        self.flushes += more.flushes;
        self.broken_watches += more.broken_watches;
        self.committed_watches += more.committed_watches;
        self.closed_subscribers += more.closed_subscribers;
        self.messages += more.messages;
        self.invalidations += more.invalidations;
        self.expiries += more.expiries;
    }

    /// Whether all that `workload` is meant to test has occurred.
    pub fn covers(&self, workload: Workload) -> bool {
        let own = match workload {
            Workload::Lists => self.pops,
            Workload::Flushes => self.flushes,
            Workload::Hot => self.answered,
            Workload::Bulk => return self.flushes > 0,
            Workload::Pipelines => return self.answered > 0,
            Workload::Messages => return self.messages > 0 && self.invalidations > 0 && self.expiries > 0,
        };
        own > 0 && self.broken_watches > 0 && self.committed_watches > 0
    }

    fn note(&mut self, line: &str, said: &Said, is_watched: bool) {
        let Said::Reply(reply) = said else { return self.unanswered += 1 };
        self.answered += 1;
        self.pops += u64::from(line.starts_with("BL"));
        self.flushes += u64::from(line.starts_with("FLUSH"));
        if is_watched && line == "EXEC" {
            let is_broken = reply == b"*-1\r\n";
            self.broken_watches += u64::from(is_broken);
            self.committed_watches += u64::from(!is_broken);
        }
    }
}

#[derive(Default)]
pub struct Sessions {
    open: BTreeMap<u64, Open>,
    next: u64,
    pub counts: Counts,
}

impl Sessions {
    /// The first command of each pipeline in progress.
    pub fn open(&self) -> impl Iterator<Item = &str> {
        self.open.values().map(|open| open.lines[0].as_str())
    }
}

/// Starts the clients, if there is a workload.
pub fn begin(w: &mut World) {
    match w.setting.workload {
        Some(Workload::Lists) => lists::begin(w),
        Some(Workload::Bulk) => bulk::begin(w),
        Some(Workload::Flushes) => flushes::begin(w),
        Some(Workload::Hot) => hot::begin(w),
        Some(Workload::Pipelines) => pipelines::begin(w),
        Some(Workload::Messages) => {
            messages::begin(w);
            tracking::begin(w);
            expiry::begin(w);
        }
        None => {}
    }
}

/// Waits until all pipelines are answered and have left nothing behind.
pub fn end(w: &mut World) {
    match w.setting.workload {
        Some(Workload::Lists) => lists::end(w),
        Some(Workload::Bulk) => bulk::end(w),
        Some(Workload::Flushes | Workload::Pipelines) => await_all(w),
        Some(Workload::Messages) => {
            await_all(w);
            w.run_ms(expiry::MAX_TTL_MS);
            crate::settle(w, crate::SETTLES_MS);
            messages::check(w);
            tracking::check(w);
        }
        Some(Workload::Hot) => {
            lists::end(w);
            transfers::await_forgetting(w);
        }
        None => {}
    }
}

/// Advances the time until no pipeline and no distributed transaction is in progress.
pub fn await_all(w: &mut World) {
    w.run_while(|w| {
        let open = w.sessions.open().next().map(|line| format!("{line} is not answered"));
        open.or_else(|| transfers::unfinished(w))
    });
}

/// Connects to any node that runs.
pub fn connect(w: &mut World) -> Option<Session> {
    let living: Vec<usize> =
        (0..w.nodes.len()).filter(|at| w.nodes[*at].alive && !w.nodes[*at].is_leaving).collect();
    let at = w.rng.choice(living)?;
    Some(connect_to(w, at))
}

/// Connects to node `at`, which must run.
pub fn connect_to(w: &World, at: usize) -> Session {
    Session { owner: (at, w.nodes[at].life), socket: Socket::default(), is_watching: false }
}

/// Has a client begin its next `round` on a new connection, after a pause of up to `max_ms`.
pub fn go_on(w: &mut World, max_ms: u64, round: impl FnOnce(&mut World, Session) + 'static) {
    pause(w, max_ms * w.slowness, move |w| match connect(w) {
        Some(session) => round(w, session),
        None => go_on(w, max_ms, round),
    });
}

/// Has a client go on after up to `max_ms`, unless the run ends meanwhile.
pub fn pause(w: &mut World, max_ms: u64, then: impl FnOnce(&mut World) + 'static) {
    let pause = w.between_ms(1, max_ms);
    w.after(pause, |w| {
        if !w.clients.is_over {
            then(w);
        }
    });
}

/// Has a client think between a WATCH and its EXEC, now and then for as long as a failover takes. It gives up if the run
/// ends meanwhile.
pub fn think(w: &mut World, then: impl FnOnce(&mut World) + 'static) {
    let max_ms = if w.chance(30) { 1500 } else { 5 };
    pause(w, max_ms, then);
}

/// A script as one word of a line, as lines are split at spaces.
pub fn as_word(script: &str) -> String {
    script.replace([' ', '\n'], "\t")
}

/// Sends `lines` in one pipeline.
pub fn send(
    w: &mut World,
    session: Session,
    lines: Vec<String>,
    then: impl FnOnce(&mut World, (Session, Replies)) + 'static,
) {
    let Session { owner, socket, .. } = session.clone();
    let commands = Vec::from_iter(lines.iter().map(|line| line.split(' ').collect()));
    let number = w.sessions.next;
    w.sessions.next += 1;
    w.note(|| format!("pipeline {number} is sent to n{}", owner.0));
    w.sessions.open.insert(number, Open { session, sent: w.now, lines, then: Box::new(then) });
    let there = w.rng.u64(MS / 20..MS);
    if w.nodes[owner.0].life != owner.1 {
        return w.after(there, move |w| heard(w, number, Vec::new()));
    }
    w.on_life(owner, there, move |w| {
        sockets::send(w, owner.0, &socket, &commands, move |w, all| {
            let back = w.rng.u64(MS / 20..MS);
            w.after(back, move |w| heard(w, number, all));
        });
    });
}

/// Ends a pipeline. The outcome of the commands that `all` has no reply to is unknown.
fn heard(w: &mut World, number: u64, mut all: Vec<Said>) {
    let Some(Open { mut session, sent, lines, then }) = w.sessions.open.remove(&number) else { return };
    all.resize(lines.len(), Said::Unknown);
    for (line, said) in lines.iter().zip(&all) {
        // The last word of a script is enough to tell it.
        let short = line.rsplit_once('\t').map_or_else(|| line.clone(), |(_, end)| format!("EVAL ...{end}"));
        w.note(|| format!("pipeline {number} at n{}: {short} -> {said}", session.node()));
        if let Said::Reply(reply) = said {
            assert!(!has_error(&lists::decode(reply)), "{line}: {said}");
        }
        w.sessions.counts.note(line, said, session.is_watching);
    }
    session.is_watching = lines[0].starts_with("WATCH");
    then(w, (session, Replies { sent, all }));
}

fn has_error(reply: &Value) -> bool {
    reply.is_error() || reply.items().iter().any(has_error)
}

/// Clients of a process that has ended get no more replies.
pub fn lose_process(w: &mut World, at: usize) {
    let lost =
        w.sessions.open.iter().filter(|(_, open)| open.session.node() == at).map(|(number, _)| *number);
    for number in lost.collect::<Vec<_>>() {
        w.after(MS, move |w| heard(w, number, Vec::new()));
    }
}

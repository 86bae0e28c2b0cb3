//! Clients that send pipelines, and keep their connection from a WATCH to its EXEC. What they send is up to a [`Workload`].
//!
//! They never give up: unless its node ends, every pipeline must be answered.

use crate::data::{Said, Then};
use crate::world::{MS, World};
use crate::{connection, flushes, hot, lists, transfers};
use shoal::engine::client::Watching;
use std::collections::BTreeMap;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Workload {
    /// See `lists.rs`.
    Lists,
    /// See `flushes.rs`.
    Flushes,
    /// See `hot.rs`.
    Hot,
}

/// A client's connection.
pub struct Session {
    /// The node, and the number of its process.
    owner: (usize, u64),
    watching: Watching,
}

/// The replies to a pipeline, and when it was sent.
pub struct Replies {
    pub sent: u64,
    pub all: Vec<Said>,
}

/// A pipeline in progress.
struct Open {
    owner: (usize, u64),
    sent: u64,
    lines: Vec<String>,
    /// Whether its client watched keys when it was sent.
    is_watched: bool,
    then: Then<(Session, Replies)>,
}

/// How many commands had which outcome, to show what a run has tested.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    answered: u64,
    unanswered: u64,
    pops: u64,
    flushes: u64,
    broken_watches: u64,
    committed_watches: u64,
}

impl Counts {
    pub fn add(&mut self, more: Counts) {
        self.answered += more.answered;
        self.unanswered += more.unanswered;
        self.pops += more.pops;
        self.flushes += more.flushes;
        self.broken_watches += more.broken_watches;
        self.committed_watches += more.committed_watches;
    }

    /// Whether all that `workload` is meant to test has occurred.
    pub fn covers(&self, workload: Workload) -> bool {
        let own = match workload {
            Workload::Lists => self.pops,
            Workload::Flushes => self.flushes,
            Workload::Hot => self.answered,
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
        Some(Workload::Flushes) => flushes::begin(w),
        Some(Workload::Hot) => hot::begin(w),
        None => {}
    }
}

/// Waits until all pipelines are answered and have left nothing behind.
pub fn end(w: &mut World) {
    match w.setting.workload {
        Some(Workload::Lists) => lists::end(w),
        Some(Workload::Flushes) => await_all(w),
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
    Session { owner: (at, w.nodes[at].life), watching: Watching::default() }
}

/// Has a client begin its next `round` on a new connection, after a pause of up to `max_ms`.
pub fn go_on(w: &mut World, max_ms: u64, round: fn(&mut World, Session)) {
    let pause = w.between_ms(1, max_ms);
    w.after(pause, move |w| match connect(w) {
        _ if w.clients.is_over => {}
        Some(session) => round(w, session),
        None => go_on(w, max_ms, round),
    });
}

/// Has a client think between a WATCH and its EXEC, now and then for as long as a failover takes. It gives up if the run
/// ends meanwhile.
pub fn think(w: &mut World, then: impl FnOnce(&mut World) + 'static) {
    let pause = if w.chance(30) { w.between_ms(100, 1500) } else { w.between_ms(0, 5) };
    w.after(pause, |w| {
        if !w.clients.is_over {
            then(w);
        }
    });
}

/// Sends `lines` in one pipeline.
pub fn send(
    w: &mut World,
    Session { owner, watching }: Session,
    lines: Vec<String>,
    then: impl FnOnce(&mut World, (Session, Replies)) + 'static,
) {
    let (number, input) = (w.sessions.next, lines.iter().map(|line| line.split(' ').collect()).collect());
    w.sessions.next += 1;
    let is_watched = !watching.keys.is_empty() || !watching.elsewhere.is_empty();
    w.sessions.open.insert(number, Open { owner, sent: w.now, lines, is_watched, then: Box::new(then) });
    let there = w.rng.u64(MS / 20..MS);
    if w.nodes[owner.0].life != owner.1 {
        return w.after(there, move |w| heard(w, number, Watching::default(), Vec::new()));
    }
    w.on_life(owner, there, move |w| {
        connection::run(w, owner.0, watching, input, move |w, (watching, all)| {
            let back = w.rng.u64(MS / 20..MS);
            w.after(back, move |w| heard(w, number, watching, all));
        });
    });
}

/// Ends a pipeline. The outcome of the commands that `all` has no reply to is unknown.
fn heard(w: &mut World, number: u64, watching: Watching, mut all: Vec<Said>) {
    let Some(Open { owner, sent, lines, is_watched, then }) = w.sessions.open.remove(&number) else { return };
    all.resize(lines.len(), Said::Unknown);
    for (line, said) in lines.iter().zip(&all) {
        let text = match said {
            Said::Reply(reply) => reply.escape_ascii().to_string(),
            other => format!("{other:?}"),
        };
        w.note(|| format!("pipeline {number} at n{}: {line} -> {text}", owner.0));
        assert!(!text.starts_with('-') && !text.contains("\\n-"), "{line}: {text}");
        w.sessions.counts.note(line, said, is_watched);
    }
    then(w, (Session { owner, watching }, Replies { sent, all }));
}

/// Clients of a process that has ended get no more replies.
pub fn lose_process(w: &mut World, at: usize) {
    let lost = w.sessions.open.iter().filter(|(_, open)| open.owner.0 == at).map(|(number, _)| *number);
    for number in lost.collect::<Vec<_>>() {
        w.after(MS, move |w| heard(w, number, Watching::default(), Vec::new()));
    }
}

//! One node's part in a snapshot: a thread that does as its coordinator asks, which may be the same node.
//!
//! ```text
//! Open, Cut, Finish         the node saves its file
//! Open, Cut, Read, ...      the coordinator fetches the keys that the node serves
//! ```
//!
//! A session ends when it is closed, or when its coordinator is silent for too long. A file that has been cut is saved
//! even then.

use super::file::Writeback;
use super::own;
use super::snapshot::{Scope, Snapshot, copies_of_member};
use crate::cluster::link::{Frame, Sender};
use crate::config::{ClientClass, id};
use crate::state::export::Positions;
use crate::state::export::standby::Offer;
use crate::state::snapshots::{Ask, Condition, Inquiry, Purpose, SnapshotError, Turn};
use crate::state::{State, unix_ms};
use crate::store::rdb::file::Version;
use crate::transport::data::NOT_UNDERSTOOD;
use bytes::Bytes;
use crossbeam::channel::{Receiver, unbounded};
use std::cell::Cell;
use std::io::ErrorKind;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// The last byte of a chunk of keys if the next chunk has to follow it directly.
pub(super) const WITHIN_RECORD: u8 = 2;
const ENDED: &str = "it has given the snapshot up";

/// How long a session waits for the next question.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(90);
/// How long it keeps other snapshots waiting for a cut that is not asked for.
const UNCUT_TIMEOUT: Duration = Duration::from_secs(10);
/// How often it checks meanwhile whether it has to end.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Where a feed begins: the last entries before the cut, and what the snapshot holds.
#[derive(Default, serde::Serialize, serde::Deserialize)]
pub(super) struct Start {
    pub(super) positions: Positions,
    pub(super) offer: Offer,
}

type Answer = Result<Bytes, SnapshotError>;
type Reply = Box<dyn FnOnce(Answer) + Send>;

/// Asks this node's session `number`.
pub(super) async fn ask(state: &Arc<State>, number: u64, ask: Ask) -> Answer {
    let (reply, answer) = tokio::sync::oneshot::channel();
    let reply: Reply = Box::new(|answer| drop(reply.send(answer)));
    // Any number of followers may ask at once, and must not start a thread each to learn that the node is busy.
    let _opening =
        if matches!(ask, Ask::Open(_)) { Some(state.snapshots.openings.take((), 1).await) } else { None };
    match ask {
        Ask::Open(purpose) => open(state, number, purpose, reply)?,
        ask => drop(state.snapshots.sessions.lock().get(&number).ok_or(ENDED)?.send((ask, reply))),
    }
    answer.await.unwrap_or_else(|_| Err(ENDED.into()))
}

/// Answers another node's question.
pub(crate) async fn answer(state: Arc<State>, sender: Sender, frame: Frame) {
    let Ok((number, question)) = postcard::from_bytes(&frame.payload) else {
        return sender.refuse(frame.id, NOT_UNDERSTOOD);
    };
    match ask(&state, number, question).await {
        Ok(answer) => sender.reply_from(frame.id, answer),
        Err(why) => sender.refuse(frame.id, why.text()),
    }
}

fn open(state: &Arc<State>, number: u64, purpose: Purpose, reply: Reply) -> Result<(), SnapshotError> {
    if purpose == Purpose::Rules && !state.wants_snapshots() {
        return Err(SnapshotError::NoPart);
    }
    if state.snapshots.keep_keys() || state.snapshots.is_turn_taken() {
        return Err(SnapshotError::Busy);
    }
    let (state, (sender, orders)) = (Arc::clone(state), unbounded());
    let run = move || {
        let Some(turn) = state.snapshots.try_turn() else { return reply(Err(SnapshotError::Busy)) };
        state.snapshots.sessions.lock().insert(number, sender);
        let session = Session { state: &state, number, orders };
        reply(Ok(Bytes::new()));
        match purpose {
            Purpose::Export { for_valkey } => session.send(turn, Scope::Served { for_valkey }, None),
            Purpose::Follow { feed, dialect, has_modules } => {
                session.send(turn, Scope::Followed { dialect, has_modules }, Some(feed))
            }
            _ => session.save(turn, purpose),
        };
    };
    let thread = std::thread::Builder::new().name("snapshot".into()).spawn(run);
    thread.map(drop).map_err(|error| format!("cannot start a thread: {error}").into())
}

struct Session<'a> {
    state: &'a State,
    number: u64,
    orders: Receiver<Inquiry>,
}

impl Drop for Session<'_> {
    fn drop(&mut self) {
        self.state.snapshots.sessions.lock().remove(&self.number);
        crate::memory::report();
    }
}

impl<'a> Session<'a> {
    /// The next question; `None` if the session is over. It is, too, once it `is_over`.
    fn next(&self, is_over: &dyn Fn() -> bool) -> Option<Inquiry> {
        let mut began = Instant::now();
        while began.elapsed() < SILENCE_TIMEOUT && !self.state.is_stopping() && !is_over() {
            match self.orders.recv_timeout(POLL_INTERVAL) {
                Ok((Ask::Wait, reply)) => {
                    began = Instant::now();
                    reply(Ok(Bytes::new()));
                }
                Ok(order) => return Some(order),
                Err(_) => {}
            }
        }
        None
    }

    /// Cuts when asked to. The answer has the partitions that the node serves, and whether hash fields expire. For a
    /// `feed`, a [`Start`] follows.
    fn cut(&self, turn: Turn<'a>, scope: Scope, feed: Option<u64>) -> Option<Snapshot<'a>> {
        let opened = Instant::now();
        let (Ask::Cut, reply) = self.next(&|| opened.elapsed() > UNCUT_TIMEOUT)? else { return None };
        let gives_up = || self.state.is_stopping() || !self.orders.is_empty();
        let mut positions = None;
        let snapshot = Snapshot::cut(self.state, turn, scope, &gives_up, |held| {
            positions = feed.map(|feed| self.state.exports.taps.open(self.state, feed, held));
            Some(if let Scope::Copies = scope { copies_of_member(self.state, held) } else { Vec::new() })
        })?;
        if let Scope::Copies = scope {
            self.state.snapshots.status().saving = Some((unix_ms(), self.number));
        }
        let has_fields = u8::from(snapshot.version != Version::COMMON);
        let mut answer = [&snapshot.served.to_bytes()[..], &[has_fields]].concat();
        if let Some(positions) = positions {
            let keys = self.state.snapshots.status().keys_total as u64;
            let offer = Offer { keys, losses: self.state.cluster.losses() };
            postcard::to_extend(&Start { positions, offer }, &mut answer).ok()?;
        }
        reply(Ok(answer.into()));
        Some(snapshot)
    }

    fn save(&self, turn: Turn<'a>, purpose: Purpose) -> Option<()> {
        self.state.snapshots.status().is_foreground = purpose == Purpose::Foreground;
        let snapshot = self.cut(turn, Scope::Copies, None)?;
        let (mut finish, mut close) = (None, None);
        let mut gives_up = || {
            for (ask, reply) in self.orders.try_iter() {
                *if matches!(ask, Ask::Finish) { &mut finish } else { &mut close } = Some(reply);
            }
            close.is_some() || self.state.is_stopping()
        };
        let outcome = save(self.state, snapshot, purpose, &mut gives_up).map(|()| Bytes::new());
        close.into_iter().for_each(|reply| reply(Ok(Bytes::new())));
        let reply = finish.or_else(|| {
            loop {
                // It is too late to cancel anything.
                if let (Ask::Finish, reply) = self.next(&|| false)? {
                    break Some(reply);
                }
            }
        })?;
        reply(outcome);
        Some(())
    }

    /// Answers each [`Ask::Read`] with keys and a byte that says whether more will follow. For a `feed`, the counts of
    /// the keys' extras so far come first.
    fn send(&self, turn: Turn<'a>, scope: Scope, feed: Option<u64>) -> Option<()> {
        let mut snapshot = self.cut(turn, scope, feed)?;
        let most = self.state.config.output_limit(ClientClass::Replica).hard_bytes as usize;
        // A client that reads slowly must not keep writes waiting.
        let is_too_slow = || {
            let backlog = self.state.snapshots.backlog.load(Ordering::Relaxed);
            (most > 0 && backlog > most) || !crate::memory::has_room(backlog / 2)
        };
        loop {
            let mut chunk = Vec::new();
            let filled = snapshot.fill(&mut chunk);
            let has_more = filled.inspect_err(|why| tracing::warn!("cannot send a snapshot: {why}")).ok()?;
            let checked = Cell::new(Instant::now());
            let is_over = || {
                snapshot.note_standstill(checked.replace(Instant::now()).elapsed());
                is_too_slow() || snapshot.outbox.is_closed()
            };
            let Some((Ask::Read, reply)) = self.next(&is_over) else {
                if snapshot.outbox.is_closed() {
                    // The next chunk fails, and says why.
                    continue;
                }
                if is_too_slow() {
                    tracing::warn!(
                        "a client reads a snapshot so slowly that the client-output-buffer-limit of replicas is reached, \
                         or memory runs out"
                    );
                }
                return None;
            };
            if feed.is_some() {
                chunk.splice(..0, postcard::to_vec(&snapshot.outbox.extras()).ok()?);
            }
            chunk.push(if snapshot.outbox.is_within_record() { WITHIN_RECORD } else { has_more.into() });
            reply(Ok(chunk.into()));
            if !has_more {
                return Some(());
            }
        }
    }
}

/// Saves `snapshot` as the node's file, unless `gives_up` says otherwise, and records how that has ended.
pub(super) fn save(
    state: &State,
    mut snapshot: Snapshot<'_>,
    purpose: Purpose,
    gives_up: &mut dyn FnMut() -> bool,
) -> Result<(), SnapshotError> {
    let (path, began) = (super::start::path(&state.config), Instant::now());
    let saved = own::replace(state, &path, |file| {
        super::following::before_storing(state)?;
        if state.config.flag(id::RDB_SAVE_INCREMENTAL_FSYNC) {
            snapshot.write_unless(Writeback::new(file), gives_up)
        } else {
            snapshot.write_unless(file, gives_up)
        }
    });
    let (mut status, path) = (state.snapshots.status(), path.display());
    status.ended_ms = unix_ms();
    status.took_ms = Some(began.elapsed().as_millis() as i64);
    let (keys, is_coordinating) = (status.keys_total, status.is_coordinating);
    if saved.is_ok() {
        (status.saves, status.has_failed) = (status.saves + 1, false);
    }
    drop(status);
    match saved {
        Ok(()) => {
            state.note_saved_changes(snapshot.changes);
            // At the coordinator, LASTSAVE waits for all nodes.
            if !is_coordinating {
                state.note_save_time();
            }
            state.snapshots.set(Condition::Failed, false);
            tracing::info!(
                "DB saved on disk: {keys} keys in {path}, after {:.3} s",
                began.elapsed().as_secs_f64()
            );
            Ok(())
        }
        Err(error) if error.kind() == ErrorKind::Interrupted => {
            tracing::info!("the snapshot is cancelled, and {path} stays as it was");
            Err(SnapshotError::Cancelled)
        }
        Err(error) => {
            if purpose != Purpose::Foreground {
                state.snapshots.set(Condition::Failed, true);
            }
            tracing::error!("cannot save {path}: {error}");
            Err(format!("cannot save {path}: {error}").into())
        }
    }
}

//! Writes to Shoal, as a client of the node that imports.
//!
//! A key is kept up to date in one of two ways. Mostly the source's commands are run. That needs them in order, which
//! the streams of two shards are not. So once a slot has moved, and always without PSYNC, a change only marks a key as
//! stale, and [`Writer::commit`] copies it from the source as it is then.
//!
//! Invariant: a reply that the source's command did not get ends the session, unless its key is copied again.

use super::doubts::{Doubts, Name, Watch, Watches};
use super::eviction;
use super::filters::FilterDefaults;
use super::indexes::Indexes;
use super::lineage;
use super::scan::Polled;
use super::session::{self, Break, End, RETRY_DELAY, Session};
use super::snapshot::restore;
use crate::client::deployment::{self, Deployment};
use crate::client::{Address, Client, ClientError, mentions, shown};
use crate::config::id;
use crate::config::optional::HAS_LUA;
use crate::engine::parse::is;
use crate::engine::table;
use crate::engine::table::command::{Command, flag};
use crate::memory;
use crate::ordered::CollectTree;
use crate::persistence::foreign;
use crate::state::State;
use crate::state::keyspace::partition::{SLOTS, slot};
use crate::store::rdb;
use crate::store::rdb::file::{SKIP_ADVICE, Unknown};
use crate::text::error_code::ErrorCode;
use shoal_protocol::resp::{Args, OwnedArgs, Reply};
use smallvec::SmallVec;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How often a command is copied on its way from the source to this node's connection. Buffers that double count twice.
pub(super) const COPIES: usize = 5;
/// The commands without the flag `write` that a primary sends.
const OTHERS: [&str; 7] =
    ["publish", "spublish", "pfcount", "eval", "evalsha", "script|load", "script|flush"];
/// Words of the errors that a command may get because its key is missing.
const OF_MISSING_KEY: &[&str] = &[
    "no such key",
    "out of range",
    "NOGROUP",
    "key to exist",
    "ERR not found",
    "key that doesn't exist",
    "created at the root",
];
/// How much of a key is kept for an error message.
const LABEL_BYTES: usize = 64;
/// During a cut-over, how long the source is asked in vain for stale keys.
const PATIENCE: Duration = Duration::from_secs(10);

/// A command that has no reply yet.
struct Sent {
    name: &'static str,
    key: SmallVec<u8, LABEL_BYTES>,
    watch: Option<Watch>,
}

/// Where a command comes from.
#[derive(Clone, Copy)]
enum Origin {
    /// The source has run it.
    Stream,
    /// It stores a value as the source has it.
    Copy,
}

/// What becomes of a command of the source.
pub(super) enum Verdict {
    Run(&'static Command),
    /// It is left out with its key.
    Skip(Unknown),
}

pub(super) struct Writer {
    state: Arc<State>,
    client: Client,
    /// The selected database, and all that have been.
    db: usize,
    dbs: BTreeSet<usize>,
    sent: Vec<Sent>,
    /// Whether MULTI has been queued, and EXEC not yet.
    in_multi: bool,
    /// Whether the data from before the import has been removed.
    pub(super) is_cleared: bool,
    /// For each slot of a cluster, the shard whose commands are run; `None` if it has moved.
    pub(super) owners: Vec<Option<usize>>,
    /// The keys to copy, by database.
    pub(super) stale: BTreeSet<(usize, Vec<u8>)>,
    /// From where they are copied.
    pub(super) source: Option<Deployment>,
    /// Its count of reconnections and its primaries when `lineage.rs` last checked it.
    pub(super) admitted: Option<(usize, Vec<Address>)>,
    /// The streams and Bloom filters that have been copied with DUMP. They change without events.
    pub(super) polled: BTreeMap<Name, Polled>,
    pub(super) doubts: Doubts,
    pub(super) eviction: eviction::Source,
    pub(super) indexes: Indexes,
    /// By shard.
    pub(super) filter_defaults: BTreeMap<Option<usize>, FilterDefaults>,
    pub(super) refused_caches: Option<super::caches::Refused>,
}

impl Writer {
    pub(super) fn new(state: Arc<State>, mut client: Client) -> Writer {
        client.max_reply_bytes = usize::MAX;
        Writer {
            state,
            client,
            db: 0,
            dbs: [0].into_iter().collect_tree(),
            sent: Vec::new(),
            in_multi: false,
            is_cleared: false,
            owners: vec![None; SLOTS.into()],
            stale: BTreeSet::new(),
            source: None,
            admitted: None,
            polled: BTreeMap::new(),
            doubts: Doubts::default(),
            eviction: eviction::Source::default(),
            indexes: Indexes::default(),
            filter_defaults: BTreeMap::new(),
            refused_caches: None,
        }
    }

    /// Connects to the source to copy keys from it, unless it has lost its data.
    pub(super) async fn open_source(&mut self, session: &Session) -> Result<(), Break> {
        (self.source, self.admitted) = (Some(session.open(session.source()).await?), None);
        lineage::admit_all(session, self).await
    }

    /// What to do with a command of the source in database `db`, unless the import cannot go on.
    pub(super) fn check(&self, db: usize, args: Args) -> Result<Verdict, End> {
        if let Some(unknown) = foreign::unknown_value(&self.state, self.doubts.is_of_valkey, db, args) {
            return match self.state.config.flag(id::SKIP_UNKNOWN_TYPES) {
                true => Ok(Verdict::Skip(unknown)),
                false if table::by_name(&args[0]).is_some() => {
                    Err(End::Stop(format!("{unknown}; {SKIP_ADVICE}")))
                }
                false => Err(End::Stop(format!(
                    "{}. If it is a module's or an array's, {SKIP_ADVICE}",
                    cannot_follow(args)
                ))),
            };
        }
        let databases = self.state.keyspace.databases();
        if db >= databases {
            return Err(End::Stop(format!(
                "the source uses database {db}, and 'databases' is {databases} here"
            )));
        }
        let is_change = |command: &&Command| {
            command.flags.has(flag::WRITE) && !command.flags.has(flag::BLOCKING) && command.name != "migrate"
                || OTHERS.contains(&command.name)
        };
        let command = table::find(args).ok().map(|row| row.command).filter(is_change);
        let command = command.ok_or_else(|| End::Stop(cannot_follow(args)))?;
        self.eviction.check(&self.state, eviction::filled_by(command, db, args)).map_err(End::Stop)?;
        Ok(Verdict::Run(command))
    }

    /// Begins a command or transaction of the source. A transaction in a cluster takes several round trips, so one
    /// takes in the rest of its batch.
    pub(super) fn begin_unit(&mut self, is_transaction: bool) {
        if is_transaction && !std::mem::replace(&mut self.in_multi, true) {
            self.queue("multi", b"", ["MULTI"]);
        }
    }

    /// Adds a command that the source, or that `shard` of it, has run in database `db`.
    pub(super) fn replay(&mut self, shard: Option<usize>, db: usize, args: Args) -> Result<(), End> {
        self.add_from(Origin::Stream, shard, db, args)
    }

    /// Adds a command that stores something as the source, or that `shard` of it, has it.
    pub(super) fn add(&mut self, shard: Option<usize>, db: usize, args: Args) -> Result<(), End> {
        if args.extent() > memory::SMALL_BYTES && !memory::has_room(COPIES * args.extent()) {
            let key = rdb::file::quoted(args.get(1).unwrap_or_default());
            return Err(End::Stop(format!("the process has no memory for the value of key {key}")));
        }
        self.add_from(Origin::Copy, shard, db, args)
    }

    fn add_from(&mut self, origin: Origin, shard: Option<usize>, db: usize, args: Args) -> Result<(), End> {
        let verdict = self.check(db, args)?;
        if let Verdict::Skip(unknown) = &verdict {
            self.state.note_skipped(unknown);
        }
        if let Some((db, key)) = foreign::replaced_key(db, args).filter(|_| self.has_skipped()) {
            // Readers must not miss a key that is replaced by an ordinary value.
            self.begin_unit(matches!(verdict, Verdict::Run(_)));
            self.add(shard, db, OwnedArgs::from_iter([&b"UNLINK"[..], key]).as_args())?;
        }
        let Verdict::Run(command) = verdict else { return Ok(()) };
        let mut keys = SmallVec::<&[u8], 4>::new();
        for spec in command.keys {
            spec.visit(args, &mut |at| keys.push(&args[at]));
        }
        let owner = |key: &[u8]| usize::from(slot(key));
        if command.name == "spublish"
            || shard.is_none()
            || keys.iter().all(|key| self.owners[owner(key)] == shard)
        {
            self.select(db);
            // Shoal's stream tells of every field that expires.
            if !self.state.import.is_standby() {
                self.doubts.observe(command.name, args);
            }
            let Watches { before, own, after } = match origin {
                Origin::Stream if command.flags.has(flag::WRITE) => {
                    self.doubts.watches(shard, db, command.name, args, &keys)
                }
                _ => Watches::default(),
            };
            self.probe(command.name, before);
            // Each shard of a cluster has the same libraries.
            let has = |word| args.iter().any(|arg| is(arg, word));
            match command.name {
                "function|load" => self.queue(
                    command.name,
                    b"",
                    [&args[0], &args[1], &b"REPLACE"[..], &args[args.len() - 1]],
                ),
                "function|restore" if !has("flush") => {
                    self.queue(command.name, b"", args.first(3).iter().chain([&b"REPLACE"[..]]));
                }
                name if let Some(exact) = foreign::without_limit(args) => {
                    self.queue(name, &args[1], exact.as_args());
                }
                name => self.queue(name, keys.first().copied().unwrap_or_default(), args),
            }
            self.watch_last(own);
            self.probe(command.name, after);
        } else {
            keys.into_iter().for_each(|key| self.note_moved(db, key));
        }
        Ok(())
    }

    /// Takes the slot of `key` to have moved, and has the key copied.
    pub(super) fn note_moved(&mut self, db: usize, key: &[u8]) {
        self.owners[usize::from(slot(key))] = None;
        self.stale.insert((db, key.to_vec()));
    }

    /// Adds a request that looks at the key of the command `name`.
    fn probe(&mut self, name: &'static str, probe: Option<(OwnedArgs, Watch)>) {
        if let Some((request, watch)) = probe {
            self.queue(name, &request.as_args()[1], request.as_args());
            self.watch_last(Some(watch));
        }
    }

    fn watch_last(&mut self, watch: Option<Watch>) {
        self.sent.last_mut().expect("a request was queued").watch = watch;
    }

    /// Whether keys of the source may be missing here, as their types are unknown.
    fn has_skipped(&self) -> bool {
        self.state.skipped.lock().keys() > 0
    }

    fn queue<A: AsRef<[u8]>>(
        &mut self,
        name: &'static str,
        key: &[u8],
        request: impl IntoIterator<Item = A>,
    ) {
        self.sent.push(Sent { name, watch: None, key: SmallVec::from(&key[..key.len().min(LABEL_BYTES)]) });
        self.client.queue(request);
    }

    fn select(&mut self, db: usize) {
        if std::mem::replace(&mut self.db, db) != db {
            self.dbs.insert(db);
            self.queue("select", b"", ["SELECT", &db.to_string()]);
        }
    }

    /// Waits until the nodes have all that was added, and copies the stale keys.
    pub(super) async fn commit(&mut self, session: &Session) -> Result<(), End> {
        self.run().await?;
        self.define_indexes(session).await?;
        if session.progress.borrow().warning.is_none() && self.has_skipped() {
            session
                .warn("skip-unknown-types leaves keys out: the log of the importing node names them".into());
        }
        let mut last_copy = Instant::now();
        while !self.stale.is_empty() {
            match self.copy(session).await {
                Ok(()) => {
                    last_copy = Instant::now();
                    session.note_problem(None);
                }
                Err(Break::End(end)) => return Err(end),
                Err(Break::Link(why)) if session.is_ending() && last_copy.elapsed() > PATIENCE => {
                    return Err(End::Stop(format!(
                        "{} changed keys cannot be read: {why}",
                        self.stale.len()
                    )));
                }
                Err(Break::Link(why)) => {
                    session.note_problem(Some(format!("changed keys cannot be read: {why}")));
                    tokio::time::sleep(RETRY_DELAY).await;
                    if let Some(source) = &mut self.source
                        && let Ok(endpoint) = session::endpoint(&self.state, source.endpoint.address.clone())
                    {
                        source.endpoint = endpoint;
                        // If this fails, so does the next attempt.
                        let _ = source.refresh().await;
                    }
                }
            }
        }
        Ok(())
    }

    /// Gives the nodes the indexes that the source has. The keys are worth having even if they refuse one.
    async fn define_indexes(&mut self, session: &Session) -> Result<(), End> {
        for (db, step) in self.indexes.take_steps(&self.state) {
            let request = Vec::from_iter(step.as_args());
            self.check(db, step.as_args())?;
            self.select(db);
            if let Reply::Error(text) = self.call(&request).await? {
                let what =
                    format!("{} \"{}\" fails here: {}", shown(request[0]), shown(request[1]), shown(&text));
                if passes(ErrorCode::of(&text)) {
                    return Err(End::Restart(what));
                }
                self.indexes.warn(session, [what]);
            }
        }
        Ok(())
    }

    /// Copies some of the stale keys.
    async fn copy(&mut self, session: &Session) -> Result<(), Break> {
        let (Some(source), Some(&(db, _))) = (&mut self.source, self.stale.first()) else {
            return Err(End::Restart("there is no connection to read keys from".into()).into());
        };
        let of_db = self.stale.iter().take_while(|(other, _)| *other == db);
        let keys: Vec<Vec<u8>> = of_db.take(source.batch_keys()).map(|(_, key)| key.clone()).collect();
        let dumps = source.dump(db, &keys).await?;
        lineage::admit_all(session, self).await?;
        for (key, dump) in keys.iter().zip(dumps) {
            let name = self.stale.pop_first().expect("the keys are the first stale ones");
            if let Some(dump) =
                dump.as_ref().filter(|dump| rdb::is_stream(&dump.payload) || rdb::is_filter(&dump.payload))
            {
                self.polled.entry(name).or_default().is_filter = rdb::is_filter(&dump.payload);
            } else {
                self.polled.remove(&name);
            }
            let command = match dump {
                Some(dump) => restore(key, &dump.payload, dump.expires_at),
                None => OwnedArgs::from_iter([&b"UNLINK"[..], key]),
            };
            self.add(None, db, command.as_args())?;
        }
        session.progress.borrow_mut().keys += keys.len() as u64;
        Ok(self.run().await?)
    }

    /// Sends what has been queued, and checks the replies.
    async fn run(&mut self) -> Result<(), End> {
        if std::mem::take(&mut self.in_multi) {
            self.queue("exec", b"", ["EXEC"]);
        }
        let replies = self.client.replies().await.map_err(lost)?;
        let (sent, mut queued) = (std::mem::take(&mut self.sent), Vec::new());
        for (sent, reply) in sent.iter().zip(&replies) {
            match reply {
                Reply::Simple(text) if text == b"QUEUED" => queued.push(sent),
                Reply::Array(replies) if sent.name == "exec" => {
                    queued
                        .drain(..)
                        .zip(replies)
                        .try_for_each(|(sent, reply)| self.take_reply(sent, reply))?;
                }
                reply => self.take_reply(sent, reply)?,
            }
        }
        Ok(())
    }

    fn take_reply(&mut self, sent: &Sent, reply: &Reply) -> Result<(), End> {
        let judged = self.judge(sent, reply);
        let failure = match &judged {
            Ok(()) => None,
            Err(End::Stop(why)) => Some(why),
            Err(_) => return judged,
        };
        let is_copied_again =
            sent.watch.as_ref().is_some_and(|watch| self.doubts.learn(watch, reply, failure));
        if is_copied_again { Ok(()) } else { judged }
    }

    /// Fails if `reply` shows that the data differs from the source's.
    fn judge(&self, sent: &Sent, reply: &Reply) -> Result<(), End> {
        let text = match reply {
            Reply::Error(text) if !foreign::is_refused_item(text) => text,
            // A filter answers for each item.
            Reply::Array(items) if sent.name.starts_with("bf.") => {
                return items.iter().try_for_each(|item| self.judge(sent, item));
            }
            _ => return Ok(()),
        };
        let key =
            if sent.key.is_empty() { String::new() } else { format!(" of the key \"{}\"", shown(&sent.key)) };
        let what = format!("{}{key} fails here: {}", sent.name.to_uppercase().replace('|', " "), shown(text));
        let lacks_key = OF_MISSING_KEY.iter().any(|words| mentions(text, words));
        if quoted_codes(text).any(|code| code == ErrorCode::OutOfMemory) {
            Err(End::Stop(format!(
                "the data does not fit into maxmemory or the memory of the process: raise it, add nodes, or allow eviction \
                 with a maxmemory-policy and 'replica-ignore-maxmemory no'. {what}"
            )))
        } else if quoted_codes(text).any(passes) {
            Err(End::Restart(what))
        } else if HAS_LUA && sent.name.starts_with("eval") && ErrorCode::of(text) != ErrorCode::NoScript
            || !HAS_LUA && sent.name == "script|load"
            || sent.name == "function|delete"
            || lacks_key && !self.state.forbids_eviction()
            || lacks_key && sent.name.starts_with("rename") && self.has_skipped()
        {
            // A script is sent even if it failed after a write, and each shard deletes a library. Without Lua, a script
            // matters only once it is called.
            Ok(())
        } else if sent.name.starts_with("restore") {
            Err(End::Stop(format!("{what} (is its value of a newer version?)")))
        } else {
            Err(End::Stop(what))
        }
    }

    /// Makes way for a full sync of the source, or of that `shard` of it.
    pub(super) async fn clear(&mut self, session: &Session, shard: Option<usize>) -> Result<(), End> {
        session.recorder.begin_sync(&self.state).await?;
        if shard.is_some() {
            self.doubts.of(shard).clear()
        } else {
            self.doubts = Doubts::default()
        }
        if std::mem::replace(&mut self.is_cleared, true) && shard.is_some() {
            return self.flush_shard(session, shard, None).await;
        }
        self.indexes = Indexes::default();
        self.queue("flushall", b"", ["FLUSHALL", "SYNC"]);
        self.queue("function|flush", b"", ["FUNCTION", "FLUSH"]);
        self.run().await
    }

    /// Runs a `request` after all that was added, and leaves its reply to the caller.
    pub(super) async fn call(&mut self, request: &[&[u8]]) -> Result<Reply, End> {
        self.run().await?;
        self.client.call(request).await.map_err(lost)
    }

    /// Removes the keys of a `shard`, in one database or all. It may also have had keys of slots that have moved.
    pub(super) async fn flush_shard(
        &mut self,
        session: &Session,
        shard: Option<usize>,
        db: Option<usize>,
    ) -> Result<(), End> {
        self.sweep(session, |writer, in_db, key| match writer.owners[usize::from(slot(&key))] {
            _ if db.is_some_and(|db| db != in_db) => {}
            None => drop(writer.stale.insert((in_db, key))),
            owner if owner == shard => writer.queue("unlink", &key, [&b"UNLINK"[..], &key]),
            Some(_) => {}
        })
        .await
    }

    /// Takes the slots that are `chosen`, by their owner and number, to have moved, and copies the keys here again.
    pub(super) async fn recheck(
        &mut self,
        session: &Session,
        chosen: impl Fn(Option<usize>, u16) -> bool,
    ) -> Result<(), End> {
        let chosen: Vec<bool> = (0..SLOTS).map(|slot| chosen(self.owners[usize::from(slot)], slot)).collect();
        self.owners
            .iter_mut()
            .zip(&chosen)
            .filter(|(_, chosen)| **chosen)
            .for_each(|(owner, _)| *owner = None);
        if !chosen.contains(&true) {
            return Ok(());
        }
        self.sweep(session, |writer, db, key| {
            if chosen[usize::from(slot(&key))] {
                writer.stale.insert((db, key));
            }
        })
        .await
    }

    /// Whether the nodes have more than `most` keys in these `slots`.
    pub(super) async fn has_more_keys(&mut self, slots: &[bool], most: u64) -> Result<bool, End> {
        let mut count = 0;
        for db in (0..self.state.keyspace.databases()).filter(|_| slots.contains(&true)) {
            self.select(db);
            self.run().await?;
            let mut cursor = 0;
            loop {
                let keys;
                (cursor, keys) = deployment::scan(&mut self.client, cursor).await.map_err(lost)?;
                count += keys.iter().filter(|key| slots[usize::from(slot(key))]).count() as u64;
                if count > most {
                    return Ok(true);
                }
                if cursor == 0 {
                    break;
                }
            }
        }
        Ok(false)
    }

    /// Visits all keys that have been imported, with their database selected.
    async fn sweep(
        &mut self,
        session: &Session,
        visit: impl Fn(&mut Writer, usize, Vec<u8>),
    ) -> Result<(), End> {
        for db in self.dbs.clone() {
            let mut cursor = 0;
            loop {
                self.select(db);
                self.run().await?;
                let keys;
                (cursor, keys) = deployment::scan(&mut self.client, cursor).await.map_err(lost)?;
                keys.into_iter().for_each(|key| visit(self, db, key));
                self.commit(session).await?;
                if cursor == 0 {
                    break;
                }
            }
        }
        Ok(())
    }
}

fn cannot_follow(args: Args) -> String {
    let (name, count) = (shown(&args[0]), args.len() - 1);
    format!("the source sends the command {name} with {count} arguments, which Shoal cannot follow")
}

fn lost(error: ClientError) -> End {
    End::Restart(format!("writing to this node has failed: {error}"))
}

/// Whether an error with this `code` passes. It is unknown what has been applied before it.
fn passes(code: ErrorCode) -> bool {
    code.is_transient() || matches!(code, ErrorCode::Misconf | ErrorCode::ReadOnly)
}

/// The code of an `error`, and those that it quotes, as the error of a transaction or a script does.
fn quoted_codes(error: &[u8]) -> impl Iterator<Item = ErrorCode> {
    error.split(|byte| !byte.is_ascii_alphabetic()).map(ErrorCode::of)
}

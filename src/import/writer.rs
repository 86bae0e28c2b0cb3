//! Writes to Shoal, as a client of the node that imports.
//!
//! A key is kept up to date in one of two ways. Mostly the source's commands are run. That needs them in order, which
//! the streams of two shards are not. So once a slot has moved, and always without PSYNC, a change only marks a key as
//! stale, and [`Writer::commit`] copies it from the source as it is then.
//!
//! Invariant: a reply that the source's command did not get ends the session.

use super::session::{self, Break, End, RETRY_DELAY, Session};
use super::snapshot::restore;
use crate::client::deployment::{self, Deployment};
use crate::client::{Client, ClientError, mentions, shown};
use crate::engine::command::{Command, flag};
use crate::engine::parse::is;
use crate::engine::table;
use crate::state::State;
use crate::state::keyspace::partition::{SLOTS, slot};
use shoal_protocol::resp::{Args, OwnedArgs, Reply};
use smallvec::SmallVec;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The commands without the flag `write` that a primary sends.
const OTHERS: [&str; 7] =
    ["publish", "spublish", "pfcount", "eval", "evalsha", "script|load", "script|flush"];
/// The errors after which it is unknown what has been applied, but which pass.
const PASSING: [&str; 8] =
    ["CLUSTERDOWN", "UNKNOWN", "NOREPLICAS", "BUSY ", "LOADING", "MISCONF", "TRYAGAIN", "READONLY"];
/// How much of a key is kept for an error message.
const LABEL_BYTES: usize = 64;
/// During a cut-over, how long the source is asked in vain for stale keys.
const PATIENCE: Duration = Duration::from_secs(10);

/// A command that has no reply yet.
struct Sent {
    name: &'static str,
    key: SmallVec<[u8; LABEL_BYTES]>,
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
    is_cleared: bool,
    /// For each slot of a cluster, the shard whose commands are run; `None` if it has moved.
    pub(super) owners: Vec<Option<usize>>,
    /// The keys to copy, by database.
    pub(super) stale: BTreeSet<(usize, Vec<u8>)>,
    /// From where they are copied.
    pub(super) source: Option<Deployment>,
}

impl Writer {
    pub(super) fn new(state: Arc<State>, mut client: Client) -> Writer {
        client.max_reply_bytes = usize::MAX;
        Writer {
            state,
            client,
            db: 0,
            dbs: BTreeSet::from([0]),
            sent: Vec::new(),
            in_multi: false,
            is_cleared: false,
            owners: vec![None; SLOTS.into()],
            stale: BTreeSet::new(),
            source: None,
        }
    }

    /// The row of a command of the source, if it can be run in database `db`.
    pub(super) fn check(&self, db: usize, args: Args) -> Result<&'static Command, End> {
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
        table::find(args).ok().map(|row| row.command).filter(is_change).ok_or_else(|| {
            let (name, count) = (shown(&args[0]), args.len() - 1);
            End::Stop(format!(
                "the source sends the command {name} with {count} arguments, which Shoal cannot follow"
            ))
        })
    }

    /// Begins a command or transaction of the source. A transaction in a cluster takes several round trips, so one
    /// takes in the rest of its batch.
    pub(super) fn begin_unit(&mut self, is_transaction: bool) {
        if is_transaction && !std::mem::replace(&mut self.in_multi, true) {
            self.queue("multi", b"", ["MULTI"]);
        }
    }

    /// Adds a command that the source, or that `shard` of it, has run in database `db`.
    pub(super) fn add(&mut self, shard: Option<usize>, db: usize, args: Args) -> Result<(), End> {
        let command = self.check(db, args)?;
        let mut keys = SmallVec::<[&[u8]; 4]>::new();
        for spec in command.keys {
            spec.visit(args, &mut |at| keys.push(&args[at]));
        }
        let owner = |key: &[u8]| usize::from(slot(key));
        if command.name == "spublish"
            || shard.is_none()
            || keys.iter().all(|key| self.owners[owner(key)] == shard)
        {
            self.select(db);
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
                "xadd" | "xtrim" if let Some(at) = limit_at(args) => {
                    self.queue(command.name, &args[1], args.first(at).iter().chain(args.from(at + 2)));
                }
                name => self.queue(name, keys.first().copied().unwrap_or_default(), args),
            }
        } else {
            for key in keys {
                self.owners[owner(key)] = None;
                self.stale.insert((db, key.to_vec()));
            }
        }
        Ok(())
    }

    fn queue<A: AsRef<[u8]>>(
        &mut self,
        name: &'static str,
        key: &[u8],
        request: impl IntoIterator<Item = A>,
    ) {
        self.sent.push(Sent { name, key: SmallVec::from_slice(&key[..key.len().min(LABEL_BYTES)]) });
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

    /// Copies some of the stale keys.
    async fn copy(&mut self, session: &Session) -> Result<(), Break> {
        let (Some(source), Some(&(db, _))) = (&mut self.source, self.stale.first()) else {
            return Err(End::Restart("there is no connection to read keys from".into()).into());
        };
        let of_db = self.stale.iter().take_while(|(other, _)| *other == db);
        let keys: Vec<Vec<u8>> = of_db.take(source.batch_keys()).map(|(_, key)| key.clone()).collect();
        for (key, dump) in keys.iter().zip(source.dump(db, &keys).await?) {
            let command = match dump {
                Some(dump) => restore(key, &dump.payload, dump.expires_at),
                None => OwnedArgs::from_iter([&b"UNLINK"[..], key]),
            };
            self.stale.pop_first();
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
                    queued.drain(..).zip(replies).try_for_each(|(sent, reply)| self.judge(sent, reply))?;
                }
                reply => self.judge(sent, reply)?,
            }
        }
        Ok(())
    }

    /// Fails if `reply` shows that the data differs from the source's.
    fn judge(&self, sent: &Sent, reply: &Reply) -> Result<(), End> {
        let Reply::Error(text) = reply else { return Ok(()) };
        let key =
            if sent.key.is_empty() { String::new() } else { format!(" of the key \"{}\"", shown(&sent.key)) };
        let what = format!("{}{key} fails here: {}", sent.name.to_uppercase().replace('|', " "), shown(text));
        let lacks_key = ["no such key", "out of range", "NOGROUP", "key to exist"]
            .iter()
            .any(|words| mentions(text, words));
        if mentions(text, "OOM ") {
            Err(End::Stop(format!(
                "the data does not fit into maxmemory: raise it, add nodes, or allow eviction with a maxmemory-policy and \
                 'replica-ignore-maxmemory no'. {what}"
            )))
        } else if PASSING.iter().any(|code| mentions(text, code)) {
            Err(End::Restart(what))
        } else if sent.name.starts_with("eval") && !text.starts_with(b"NOSCRIPT")
            || sent.name == "function|delete"
            || lacks_key && !self.state.forbids_eviction()
        {
            // A script is sent even if it failed after a write, and each shard deletes a library.
            Ok(())
        } else if sent.name.starts_with("restore") {
            Err(End::Stop(format!("{what} (is it a module's value, or of a newer version?)")))
        } else {
            Err(End::Stop(what))
        }
    }

    /// Makes way for a full sync of the source, or of that `shard` of it.
    pub(super) async fn clear(&mut self, session: &Session, shard: Option<usize>) -> Result<(), End> {
        if std::mem::replace(&mut self.is_cleared, true) && shard.is_some() {
            return self.flush_shard(session, shard, None).await;
        }
        self.queue("flushall", b"", ["FLUSHALL", "SYNC"]);
        self.queue("function|flush", b"", ["FUNCTION", "FLUSH"]);
        self.run().await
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

/// Where XADD or XTRIM has the option LIMIT. A primary makes trimming exact and leaves the option, which only its
/// replicas accept then.
fn limit_at(args: Args) -> Option<usize> {
    let mut at = 2;
    loop {
        at += match &*args.get(at)?.to_ascii_lowercase() {
            b"limit" => return Some(at).filter(|at| at + 1 < args.len()),
            b"maxlen" | b"minid" => 2 + usize::from(matches!(args.get(at + 1)?, b"=" | b"~")),
            b"nomkstream" | b"keepref" | b"delref" | b"acked" => 1,
            b"idmpauto" => 2,
            b"idmp" => 3,
            _ => return None,
        };
    }
}

fn lost(error: ClientError) -> End {
    End::Restart(format!("writing to this node has failed: {error}"))
}

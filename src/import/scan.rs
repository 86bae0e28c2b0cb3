//! Follows a source that refuses PSYNC: subscribes to its key events, copies all keys, and then each key again whenever
//! an event names it. After a lost connection or too many events, all keys are copied again.
//!
//! No event tells what a consumer group reads, claims or acknowledges, or what a Bloom filter is given. So these are polled,
//! and the cut-over copies all streams and filters again. The search indexes are polled, too.

use super::doubts::Name;
use super::lineage;
use super::session::{Break, End, RETRY_DELAY, Session};
use crate::client::deployment::{Cursor, Deployment};
use crate::client::{Address, Client, ClientError, mentions, shown};
use crate::ordered::CollectTree;
use crate::state::import::{Phase, ShardProgress};
use crate::text::error_code::ErrorCode;
use crate::worker::tasks::erased;
use shoal_protocol::resp::{OwnedArgs, Reply};
use std::cell::RefCell;
use std::collections::{BTreeSet, VecDeque};
use std::convert::Infallible;
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;
use tokio::time::sleep;
use xxhash_rust::xxh3::xxh3_64;

/// The memory for the names of changed keys, and what each takes besides its bytes.
const MAX_CHANGED_BYTES: usize = 64 << 20;
const KEY_OVERHEAD: usize = 64;
/// How often a subscriber asks for a sign of life.
const PING_INTERVAL: Duration = Duration::from_millis(100);
/// The pause between two copies of the changed keys.
const COPY_INTERVAL: Duration = Duration::from_millis(10);
/// How often a cluster is asked for its primaries, and streams for their groups.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// With many streams, the pause is so many times as long as the asking.
const PAUSE_FACTOR: u32 = 10;
/// How many streams are asked at a time.
const BATCH_STREAMS: usize = 500;
/// During a cut-over, how many attempts may fail.
const MAX_FAILURES: usize = 3;
const EVENTS: &str = "notify-keyspace-events";

/// A key that changes without events.
#[derive(Default)]
pub(super) struct Polled {
    pub(super) is_filter: bool,
    /// A hash of the last answer about it.
    seen: u64,
}

/// What the subscribers have heard.
#[derive(Default)]
struct Heard {
    changed: BTreeSet<(usize, Vec<u8>)>,
    bytes: usize,
    /// When the first of these changes was heard.
    since: Option<Instant>,
    /// For each primary, the time up to which all its events have been heard.
    until: Vec<Instant>,
    /// Why events have been lost.
    failure: Option<String>,
}

/// Follows the source, which has answered PSYNC with this `refusal`, until the cut-over.
pub(super) async fn follow(session: &Session, refusal: &str) -> Result<(), End> {
    session.progress.borrow_mut().is_scanning = true;
    let mut failures = 0;
    while session.has_begun.load(Ordering::Relaxed) || !session.is_ending() {
        match attempt(session, refusal).await {
            Ok(()) => break,
            Err(Break::End(end)) => return Err(end),
            Err(Break::Link(why)) if failures == MAX_FAILURES => return Err(End::Stop(why)),
            Err(Break::Link(why)) => session.note_problem(Some(why)),
        }
        failures += usize::from(session.is_ending());
        sleep(RETRY_DELAY).await;
    }
    Ok(())
}

async fn attempt(session: &Session, refusal: &str) -> Result<(), Break> {
    let mut source = session.open(session.source()).await?;
    let (primaries, heard) = (source.primaries(), Rc::new(RefCell::new(Heard::default())));
    let (mut subscribers, mut has_events) = (JoinSet::new(), true);
    for address in &primaries {
        let mut client = session.connect(address.clone()).await?;
        has_events &= turn_events_on(&mut client, address).await?;
        if let Reply::Error(_) = client.call(["PSUBSCRIBE", "__keyevent@*__:*"]).await? {
            has_events = false;
            continue;
        }
        let (heard, place, timeout) = (Rc::clone(&heard), heard.borrow().until.len(), session.timeout());
        heard.borrow_mut().until.push(Instant::now());
        subscribers.spawn_local(erased(async move {
            let Err(error) = listen(client, &heard, place, timeout).await;
            heard.borrow_mut().failure = Some(format!("key events are lost: {error}"));
        }));
    }
    let missed = if has_events {
        "This misses FLUSHALL, FLUSHDB, SWAPDB and messages, and splits transactions"
    } else {
        "Key events cannot be turned on or confirmed (notify-keyspace-events EA, and n for Bloom filters): any change \
         may be missed until REPLICAOF NO ONE copies all keys again"
    };
    session.warn(format!(
        "PSYNC is refused ({refusal}), so keys are copied with SCAN, DUMP and key events. {missed}"
    ));
    // The old data stays if the source refuses these, too.
    source.scan(0, &mut Cursor::default()).await?;
    source.dump(0, &[Vec::new()]).await?;
    let mut copier = Copier { session, heard: &heard, primaries: &primaries, source, shows_indexes: true };
    session.writer.lock().await.open_source(session).await?;
    session.note_problem(None);
    session.has_begun.store(true, Ordering::Relaxed);
    copier.copy_all().await?;
    let mut refresh_at = Instant::now() + REFRESH_INTERVAL;
    while !session.is_ending() {
        copier.copy_changed(Phase::Following, Vec::new()).await?;
        sleep(COPY_INTERVAL).await;
        let now = Instant::now();
        if now > refresh_at {
            copier.check_primaries().await?;
            copier.copy_advanced().await?;
            copier.copy_indexes().await?;
            refresh_at = Instant::now() + REFRESH_INTERVAL.max(now.elapsed() * PAUSE_FACTOR);
        }
    }
    let asked = Instant::now();
    copier.check_primaries().await?;
    if !has_events {
        copier.copy_all().await?;
    }
    while heard.borrow().until.iter().any(|until| *until < asked) {
        copier.copy_changed(Phase::Following, Vec::new()).await?;
        sleep(COPY_INTERVAL).await;
    }
    let polled = copier.polled().await.into_iter().map(|(name, _)| name).collect();
    copier.copy_changed(Phase::Following, polled).await?;
    copier.copy_indexes().await?;
    copier.copy_functions().await
}

/// Makes the server publish all key events; false if it is not known to.
async fn turn_events_on(client: &mut Client, address: &Address) -> Result<bool, ClientError> {
    let Some(mut classes) = client.directive(EVENTS).await? else { return Ok(false) };
    // Only the event `new` tells of a new Bloom filter.
    let probe = client.call(["BF.EXISTS", "", ""]).await?;
    let has_filters = !matches!(probe, Reply::Error(text) if mentions(&text, "unknown command"));
    for needed in ["EA"].into_iter().chain(has_filters.then_some("n")) {
        if needed.bytes().all(|class| classes.contains(&class)) {
            continue;
        }
        classes.extend(needed.bytes());
        if let Reply::Error(_) = client.call([&b"CONFIG"[..], b"SET", EVENTS.as_bytes(), &classes]).await? {
            return Ok(false);
        }
        tracing::warn!("the import has added {needed} to {EVENTS} of {address}, and leaves it so");
    }
    Ok(true)
}

/// Records the events of the primary at `place`, until the connection fails.
async fn listen(
    mut client: Client,
    heard: &RefCell<Heard>,
    place: usize,
    timeout: Duration,
) -> Result<Infallible, ClientError> {
    let (mut pings, mut ticks) = (VecDeque::new(), tokio::time::interval(PING_INTERVAL));
    loop {
        let message = tokio::select! {
            message = client.receive() => message?,
            _ = ticks.tick() => {
                if pings.front().is_some_and(|sent: &Instant| sent.elapsed() > timeout) {
                    return Err(ClientError::Read(std::io::ErrorKind::TimedOut.into()));
                }
                pings.push_back(Instant::now());
                client.queue(["PING"]);
                client.send().await?;
                continue;
            }
        };
        let mut heard = heard.borrow_mut();
        let parts = if let Reply::Array(parts) = message { parts } else { Vec::new() };
        let Ok([_, _, Reply::Bulk(channel), Reply::Bulk(key)]) = <[Reply; 4]>::try_from(parts) else {
            heard.until[place] = pings.pop_front().unwrap_or(heard.until[place]);
            continue;
        };
        let channel = String::from_utf8_lossy(&channel);
        let db = channel.strip_prefix("__keyevent@").and_then(|rest| rest.split_once("__")?.0.parse().ok());
        let bytes = key.len() + KEY_OVERHEAD;
        if db.is_some_and(|db| heard.changed.insert((db, key))) {
            heard.bytes += bytes;
            heard.since.get_or_insert_with(Instant::now);
        }
        if heard.bytes > MAX_CHANGED_BYTES {
            return Err(ClientError::Garbled("them faster than the keys can be copied".into()));
        }
    }
}

/// Copies keys as long as no event is lost.
struct Copier<'a> {
    session: &'a Session,
    heard: &'a RefCell<Heard>,
    primaries: &'a [Address],
    source: Deployment,
    /// False once the source has turned out to lack search, or to refuse it.
    shows_indexes: bool,
}

impl Copier<'_> {
    /// Copies all keys of the source, and removes those that it lacks.
    async fn copy_all(&mut self) -> Result<(), Break> {
        self.copy_changed(Phase::Loading, Vec::new()).await?;
        self.session.progress.borrow_mut().full_syncs += 1;
        let mut writer = self.session.writer.lock().await;
        if writer.is_cleared {
            writer.recheck(self.session, |_, _| true).await?;
        } else {
            writer.clear(self.session, None).await?;
        }
        drop(writer);
        self.copy_indexes().await?;
        for db in self.source.databases().await?.into_keys() {
            let mut cursor = Cursor::default();
            while let Some(keys) = self.source.scan(db, &mut cursor).await? {
                self.copy_changed(Phase::Loading, keys.into_iter().map(|key| (db, key)).collect()).await?;
            }
        }
        self.copy_functions().await
    }

    /// Copies the keys that have changed, and `more`.
    async fn copy_changed(&mut self, phase: Phase, more: Vec<(usize, Vec<u8>)>) -> Result<(), Break> {
        let mut writer = self.session.writer.lock().await;
        {
            let (mut heard, mut progress) = (self.heard.borrow_mut(), self.session.progress.borrow_mut());
            if let Some(why) = heard.failure.take() {
                return Err(Break::Link(why));
            }
            let lag_ms = heard.since.take().map_or(0, |since| since.elapsed().as_millis() as u64);
            let shard = |at: &Address| ShardProgress {
                address: at.to_string(),
                phase,
                lag_ms,
                ..ShardProgress::default()
            };
            progress.shards = self.primaries.iter().map(shard).collect();
            progress.keys_left = heard.changed.len() as u64;
            heard.bytes = 0;
            writer.stale.append(&mut heard.changed);
        }
        writer.stale.extend(more);
        Ok(writer.commit(self.session).await?)
    }

    /// The keys that change without events, and whether each is a filter.
    async fn polled(&self) -> Vec<(Name, bool)> {
        let writer = self.session.writer.lock().await;
        writer.polled.iter().map(|(name, polled)| (name.clone(), polled.is_filter)).collect()
    }

    /// Copies the filters that have got items since the last look, and the streams whose groups have read or acknowledged.
    async fn copy_advanced(&mut self) -> Result<(), Break> {
        let all = self.polled().await;
        for batch in all.chunk_by(|(a, _), (b, _)| a.0 == b.0).flat_map(|of_db| of_db.chunks(BATCH_STREAMS)) {
            let keys: Vec<&[u8]> = batch.iter().map(|((_, key), _)| &key[..]).collect();
            let ask = |client: &mut Client, at: usize, _| match batch[at] {
                (_, true) => client.queue([&b"BF.CARD"[..], keys[at]]),
                (_, false) => client.queue([&b"XINFO"[..], b"GROUPS", keys[at]]),
            };
            let replies = self.source.run(batch[0].0.0, &keys, ask).await?;
            let (mut writer, mut advanced) = (self.session.writer.lock().await, Vec::new());
            for ((name, _), [answer]) in batch.iter().zip(replies) {
                let seen = xxh3_64(format!("{answer:?}").as_bytes());
                if answer != Reply::Array(Vec::new())
                    && writer
                        .polled
                        .get_mut(name)
                        .is_some_and(|polled| std::mem::replace(&mut polled.seen, seen) != seen)
                {
                    advanced.push(name.clone());
                }
            }
            drop(writer);
            self.copy_changed(Phase::Following, advanced).await?;
        }
        Ok(())
    }

    /// Copies the libraries, if the source has such and shows them.
    async fn copy_functions(&mut self) -> Result<(), Break> {
        let mut writer = self.session.writer.lock().await;
        let source = writer.source.as_mut().expect("it is opened before anything is copied");
        let dump = source.call(&self.primaries[0], &["FUNCTION", "DUMP"]).await?;
        lineage::admit_all(self.session, &mut writer).await?;
        if let Reply::Bulk(dump) = dump {
            writer.add(
                None,
                0,
                OwnedArgs::from_iter([&b"FUNCTION"[..], b"RESTORE", &dump, b"FLUSH"]).as_args(),
            )?;
            writer.commit(self.session).await?;
        }
        Ok(())
    }

    /// Copies the definitions of the search indexes.
    async fn copy_indexes(&mut self) -> Result<(), Break> {
        if !self.shows_indexes {
            return Ok(());
        }
        let mut writer = self.session.writer.lock().await;
        let source = writer.source.as_mut().expect("it is opened before anything is copied");
        let described = match source.indexes(0).await {
            Err(ClientError::Refused(text)) => {
                self.shows_indexes = ErrorCode::of(&text) != ErrorCode::NoPerm;
                Err(shown(&text))
            }
            answer => {
                let answer = answer?;
                self.shows_indexes = answer.is_some();
                Ok(answer.unwrap_or_default())
            }
        };
        lineage::admit_all(self.session, &mut writer).await?;
        writer.indexes.set_described(self.session, None, described);
        Ok(writer.commit(self.session).await?)
    }

    /// Fails if other nodes publish the events by now.
    async fn check_primaries(&mut self) -> Result<(), Break> {
        self.source.refresh().await?;
        let present: BTreeSet<Address> = self.source.primaries().into_iter().collect_tree();
        let is_same = present == self.primaries.iter().cloned().collect_tree();
        if is_same { Ok(()) } else { Err(Break::Link("the cluster has other primaries".into())) }
    }
}

//! One RDB file of all nodes, for a client (SYNC, as `redis-cli --rdb` sends it) or a follower.
//!
//! All nodes cut at the same instant. This node then fetches the keys that each serves, a chunk at a time. What it fetches
//! before the client is ready for it waits in a spool.

use super::coordinator::{GARBLED, Sessions};
use super::outline::Outline;
use super::session::{Start, WITHIN_RECORD};
use super::settings;
use super::snapshot::{Head, LONG_DELAY, is_for_valkey};
use super::spool::Spool;
use crate::config::id;
use crate::memory::{self, aside};
use crate::state::export::standby::Offer;
use crate::state::export::{Dialect, Feed, Positions};
use crate::state::search::{self, Definition};
use crate::state::snapshots::{Ask, Export, Purpose};
use crate::store::rdb::file::{FileWriter, Version};
use crate::worker::Worker;
use std::io::Read;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::{Arc, LazyLock};
use tokio::runtime::{Builder, Runtime};

/// How many bytes of the spool are read at once. A client that does not read keeps them.
const CHUNK_BYTES: u64 = 128 << 10;

/// Has one thread read and write all spools. The workers' own pools would start one for each follower.
static SPOOLER: LazyLock<std::io::Result<Runtime>> =
    LazyLock::new(|| Builder::new_current_thread().thread_name("spool").max_blocking_threads(1).build());

/// The file, as a reply.
pub(crate) struct Reply {
    /// The bytes before and after the file.
    before: Vec<u8>,
    after: Vec<u8>,
    takes_mark: bool,
    /// The parts of the file, in their order. `unspooled` is a chunk that the disk has not taken.
    spool: Spool,
    unspooled: Option<Vec<u8>>,
    live: Live,
    dir: PathBuf,
    /// Why nothing more is spooled.
    spool_failure: Option<String>,
    /// What it holds, for a follower.
    pub(crate) offer: Offer,
    pub(crate) indexes: Outline,
}

/// A file that is being made.
struct Live {
    sessions: Option<Sessions>,
    /// `None` once it is complete.
    writer: Option<FileWriter<Vec<u8>>>,
    feed: Option<Arc<Feed>>,
}

impl Reply {
    /// Has all nodes cut, for SYNC.
    pub(crate) async fn begin(worker: &Rc<Worker>, options: Export) -> Result<Reply, String> {
        let (for_valkey, mut sessions) = (is_for_valkey(&worker.state), None);
        if !options.omits_keys {
            sessions = Some(Sessions::begin(worker, Purpose::Export { for_valkey }, true).await?);
        }
        let mut reply = Reply::new(worker, sessions, for_valkey, options).await?;
        reply.frame().await.map(|()| reply)
    }

    /// Has all nodes cut, and keep the entries after the returned positions for `feed`. The reply is yet to be
    /// [framed](Reply::frame).
    pub(crate) async fn for_follower(
        worker: &Rc<Worker>,
        feed: &Arc<Feed>,
        options: Export,
    ) -> Result<(Reply, Positions), String> {
        let purpose =
            Purpose::Follow { feed: feed.number, dialect: feed.dialect, has_modules: feed.has_modules };
        let mut sessions = Sessions::begin(worker, purpose, true).await?;
        let Start { positions, offer } = std::mem::take(&mut sessions.start);
        if sessions.has_fields {
            feed.is_unproven.store(false, std::sync::atomic::Ordering::Relaxed);
        }
        let mut reply = Reply::new(worker, Some(sessions), feed.dialect == Dialect::Valkey, options).await?;
        (reply.offer, reply.live.feed) = (offer, Some(Arc::clone(feed)));
        Ok((reply, positions))
    }

    async fn new(
        worker: &Worker,
        sessions: Option<Sessions>,
        for_valkey: bool,
        options: Export,
    ) -> Result<Reply, String> {
        let state = &*worker.state;
        if memory::is_short() && memory::is_crowded() {
            return Err("the buffers of clients and followers leave no memory for another snapshot".into());
        }
        let mut head = loop {
            match Head::now(state) {
                Some(head) => break head,
                None => tokio::time::sleep(LONG_DELAY).await,
            }
        };
        head.fields.push(settings::origin_of_backup(state));
        head.libraries.retain(|_| !options.omits_libraries);
        let definitions = head.fields.iter().filter(|(name, _)| name == search::FIELD);
        let indexes = definitions.map(|(_, value)| Definition::decode(value)).collect::<Result<_, _>>()?;
        let has_fields = sessions.as_ref().is_some_and(|sessions| sessions.has_fields);
        let version = if has_fields { Version::with_fields(for_valkey) } else { Version::COMMON };
        let writer = head.write(state, version, Vec::new()).map_err(|error| error.to_string())?;
        Ok(Reply {
            before: Vec::new(),
            after: Vec::new(),
            takes_mark: options.takes_mark,
            spool: Spool::default(),
            unspooled: None,
            live: Live { sessions, writer: Some(writer), feed: None },
            dir: PathBuf::from(&*state.config.text(id::DIR)),
            spool_failure: None,
            offer: Offer::default(),
            indexes,
        })
    }

    /// Decides how the client finds the end of the file. One that takes no mark must be told the length first.
    pub(crate) async fn frame(&mut self) -> Result<(), String> {
        if self.takes_mark {
            let mark: String = std::iter::repeat_with(|| fastrand::digit(16)).take(40).collect();
            (self.before, self.after) = (format!("$EOF:{mark}\r\n").into_bytes(), mark.into_bytes());
            return Ok(());
        }
        while self.live.writer.is_some() {
            self.work_ahead().await?;
            self.spool_failure.take().map_or(Ok(()), Err)?;
        }
        self.before = format!("${}\r\n", self.spool.len()).into_bytes();
        Ok(())
    }

    /// Whether this is for a follower, and there is more to spool.
    pub(crate) fn may_work_ahead(&self) -> bool {
        self.live.feed.is_some() && self.live.writer.is_some() && self.spool_failure.is_none()
    }

    /// Fetches the next chunk into the spool. Without room there, the rest is fetched as the client reads.
    pub(crate) async fn work_ahead(&mut self) -> Result<(), String> {
        let (Some(chunk), dir) = (self.live.next().await?, self.dir.clone()) else { return Ok(()) };
        if aside(|| self.spool.push_to_memory(&chunk)) {
            return Ok(());
        }
        let pushed =
            self.with_spool(move |spool| spool.push_to_file(&chunk, &dir).map_err(|error| (error, chunk)));
        if let Err((error, chunk)) = pushed.await? {
            let why = format!("cannot spool the snapshot in {}: {error}", self.dir.display());
            tracing::warn!("{why}");
            (self.unspooled, self.spool_failure) = (Some(chunk), Some(why));
        }
        Ok(())
    }

    /// The next bytes; `None` after the last.
    pub(crate) async fn next(&mut self) -> Result<Option<Vec<u8>>, String> {
        if !self.before.is_empty() {
            return Ok(Some(std::mem::take(&mut self.before)));
        }
        if self.spool.len() > 0 {
            let mut chunk = aside(|| Vec::with_capacity(CHUNK_BYTES as usize));
            let read = self.with_spool(move |spool| {
                aside(|| spool.take(CHUNK_BYTES).read_to_end(&mut chunk)).map(|_| Some(chunk))
            });
            return read.await?.map_err(|error| format!("cannot read the spooled snapshot: {error}"));
        }
        let chunk = if self.unspooled.is_some() { self.unspooled.take() } else { self.live.next().await? };
        Ok(chunk.or_else(|| Some(std::mem::take(&mut self.after)).filter(|mark| !mark.is_empty())))
    }

    /// Does `work` on another thread. It should allocate little, as that thread never returns freed memory to the system.
    async fn with_spool<R: Send + 'static>(
        &mut self,
        work: impl FnOnce(&mut Spool) -> R + Send + 'static,
    ) -> Result<R, String> {
        let spooler = SPOOLER.as_ref().map_err(ToString::to_string)?;
        let mut spool = std::mem::take(&mut self.spool);
        let done = spooler.spawn_blocking(move || (work(&mut spool), spool));
        let (result, spool) = done.await.map_err(|panic| panic.to_string())?;
        self.spool = spool;
        Ok(result)
    }
}

impl Live {
    /// The next bytes, which may be none for now; `None` after the last.
    async fn next(&mut self) -> Result<Option<Vec<u8>>, String> {
        let (Some(writer), Some(sessions)) =
            (&mut self.writer, self.sessions.as_mut().filter(|all| !all.nodes.is_empty()))
        else {
            return self.writer.take().map(FileWriter::finish).transpose().map_err(|error| error.to_string());
        };
        sessions.remind_others();
        let answer = sessions.ask(sessions.nodes[0], Ask::Read).await?;
        let (has_more, mut keys) = answer.split_last().ok_or(GARBLED)?;
        let mut extras = Default::default();
        if self.feed.is_some() {
            (extras, keys) = postcard::take_from_bytes(keys).map_err(|_| GARBLED)?;
        }
        if *has_more == 0 {
            sessions.nodes.remove(0);
            self.feed.iter().try_for_each(|feed| feed.leave_out(extras))?;
        } else if *has_more != WITHIN_RECORD {
            // The nodes take turns, so that none keeps what its writes have saved for long.
            sessions.nodes.rotate_left(1);
        }
        aside(|| writer.keys(keys)).map_err(|error| error.to_string())?;
        Ok(Some(std::mem::take(writer.stream())))
    }
}

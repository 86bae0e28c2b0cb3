//! One RDB file of all nodes, for a client (SYNC, as `redis-cli --rdb` sends it).
//!
//! All nodes cut at the same instant. This node then fetches the keys that each serves, a chunk at a time, and no faster
//! than the client reads them.

use super::coordinator::Sessions;
use super::settings;
use super::snapshot::{Head, LONG_DELAY, is_for_valkey};
use crate::state::snapshots::{Ask, Export, Purpose};
use crate::store::rdb::file::{FileWriter, Version};
use crate::worker::Worker;
use std::fs::File;
use std::io::{self, Read, Seek, Write};
use std::rc::Rc;

/// How many bytes of a spooled file are read at once.
const CHUNK_BYTES: u64 = 256 << 10;

/// The reply to SYNC.
pub(crate) struct Reply {
    /// The bytes before and after the file.
    before: Vec<u8>,
    after: Vec<u8>,
    body: Body,
}

enum Body {
    Live(Box<Live>),
    /// A client that takes no mark at the end must be told the length first.
    Spooled(File),
}

/// A file that is being made.
struct Live {
    sessions: Option<Sessions>,
    /// `None` once it is complete.
    writer: Option<FileWriter<Vec<u8>>>,
}

impl Reply {
    /// Has all nodes cut.
    pub(crate) async fn begin(worker: &Rc<Worker>, options: Export) -> Result<Reply, String> {
        let live = Live::begin(worker, options).await?;
        if options.takes_mark {
            let mark: String = std::iter::repeat_with(|| fastrand::digit(16)).take(40).collect();
            let (before, after) = (format!("$EOF:{mark}\r\n").into_bytes(), mark.into_bytes());
            return Ok(Reply { before, after, body: Body::Live(Box::new(live)) });
        }
        let (len, file) = live.spool(worker).await?;
        Ok(Reply { before: format!("${len}\r\n").into_bytes(), after: Vec::new(), body: Body::Spooled(file) })
    }

    /// The next bytes; `None` after the last.
    pub(crate) async fn next(&mut self) -> Result<Option<Vec<u8>>, String> {
        if !self.before.is_empty() {
            return Ok(Some(std::mem::take(&mut self.before)));
        }
        let chunk = match &mut self.body {
            Body::Live(live) => live.next().await?,
            Body::Spooled(file) => {
                let read = with_file(file, |file| {
                    let mut chunk = Vec::new();
                    file.take(CHUNK_BYTES).read_to_end(&mut chunk).map(|_| chunk)
                });
                Some(read.await?).filter(|chunk| !chunk.is_empty())
            }
        };
        Ok(chunk.or_else(|| Some(std::mem::take(&mut self.after)).filter(|mark| !mark.is_empty())))
    }
}

impl Live {
    async fn begin(worker: &Rc<Worker>, options: Export) -> Result<Live, String> {
        let (state, mut sessions) = (&*worker.state, None);
        let for_valkey = is_for_valkey(state);
        if !options.omits_keys {
            sessions = Some(Sessions::begin(worker, Purpose::Export { for_valkey }, true).await?);
        }
        let mut head = loop {
            match Head::now(state) {
                Some(head) => break head,
                None => tokio::time::sleep(LONG_DELAY).await,
            }
        };
        head.fields.push(settings::origin_of_backup(state));
        head.libraries.retain(|_| !options.omits_libraries);
        let has_fields = sessions.as_ref().is_some_and(|sessions| sessions.has_fields);
        let version = if has_fields { Version::with_fields(for_valkey) } else { Version::COMMON };
        let writer = head.write(state, version, Vec::new()).map_err(|error| error.to_string())?;
        Ok(Live { sessions, writer: Some(writer) })
    }

    /// The next bytes, which may be none for now; `None` after the last.
    async fn next(&mut self) -> Result<Option<Vec<u8>>, String> {
        let (Some(writer), Some(sessions)) =
            (&mut self.writer, self.sessions.as_mut().filter(|all| !all.nodes.is_empty()))
        else {
            return self.writer.take().map(FileWriter::finish).transpose().map_err(|error| error.to_string());
        };
        // The nodes take turns, so that none keeps what its writes have saved for long.
        sessions.nodes.rotate_left(1);
        let answer = sessions.ask(sessions.nodes[0], Ask::Read).await?;
        let (has_more, keys) = answer.split_last().ok_or("a node's answer cannot be understood")?;
        if *has_more == 0 {
            sessions.nodes.remove(0);
        }
        crate::memory::aside(|| writer.keys(keys)).map_err(|error| error.to_string())?;
        Ok(Some(std::mem::take(writer.stream())))
    }

    /// Writes it all to a file without a name in the node's directory; returns its length and the file.
    async fn spool(mut self, worker: &Worker) -> Result<(u64, File), String> {
        let beside = super::start::path(&worker.state.config);
        let created = super::file::create_beside(&beside)
            .and_then(|(file, path)| std::fs::remove_file(path).map(|()| file));
        let file =
            created.map_err(|error| format!("cannot create a file beside {}: {error}", beside.display()))?;
        while let Some(chunk) = self.next().await? {
            with_file(&file, move |mut file| file.write_all(&chunk)).await?;
        }
        let len =
            with_file(&file, |mut file| file.stream_position().and_then(|len| file.rewind().map(|()| len)));
        Ok((len.await?, file))
    }
}

async fn with_file<R: Send + 'static>(
    file: &File,
    work: impl FnOnce(File) -> io::Result<R> + Send + 'static,
) -> Result<R, String> {
    let file = file.try_clone();
    super::unblocked(|| file.and_then(work).map_err(|error| format!("cannot spool the snapshot: {error}")))
        .await
}

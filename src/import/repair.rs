//! Copies the keys that are in [doubt](super::doubts) from a shard, while its stream goes on.
//!
//! One transaction at the source reads a key and the replication offset. The copy is stored when the stream has been
//! applied up to that offset, so no command is lost or applied twice.

use super::doubts::Name;
use super::session::{Break, End, Session};
use super::shard::Shard;
use super::snapshot::restore;
use super::writer::Writer;
use crate::client::deployment::Dump;
use crate::client::redirection::Redirection;
use crate::client::{Client, ClientError, shown};
use crate::state::import::Phase;
use crate::store::rdb;
use crate::text::error_code::ErrorCode;
use shoal_protocol::resp::{OwnedArgs, Reply};
use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// The least pause between two readings.
pub(super) const INTERVAL: Duration = Duration::from_millis(250);
/// A pause is also so many times as long as the reading before it, as large hashes keep the source busy.
const PAUSE_FACTOR: u32 = 4;
/// How many keys are asked for at a time.
const BATCH_KEYS: usize = 64;
/// After how much a reading ends. The stream is not applied meanwhile.
const MAX_KEYS: usize = 16 << 10;
const MAX_BYTES: usize = 16 << 20;
const MAX_TIME: Duration = Duration::from_millis(250);

/// A key as the source had it at an offset.
struct Reading {
    name: Name,
    dump: Option<Dump>,
    offset: u64,
}

/// The copies of one shard that wait for its stream.
#[derive(Default)]
pub(super) struct Repairs {
    /// In the order of their offsets.
    waiting: VecDeque<Reading>,
    /// The replication id of the stream that these offsets are in.
    id: String,
    not_before: Option<Instant>,
}

impl Repairs {
    /// Reads the keys that are in doubt, if it is time for that.
    pub(super) async fn read_if_due(&mut self, session: &Session, shard: &Shard) -> Result<(), End> {
        let began = Instant::now();
        if !self.waiting.is_empty() || self.not_before > Some(began) || shard.feed().link != Phase::Following
        {
            return Ok(());
        }
        let read = self.read(session, shard).await;
        self.not_before = Some(Instant::now() + INTERVAL.max(began.elapsed() * PAUSE_FACTOR));
        match read {
            Err(Break::End(end)) => Err(end),
            // The keys stay in doubt, and the link shows what is wrong with the source.
            Err(Break::Link(_)) | Ok(()) => Ok(()),
        }
    }

    /// Drops the copies unless they are of the stream `id`: the heir of a primary may lack its last writes, and has others
    /// at their offsets. Their keys stay in doubt.
    pub(super) fn follow(&mut self, id: &str) {
        if self.id != id {
            (self.id, self.waiting) = (id.into(), VecDeque::new());
        }
    }

    /// Whether a copy has to be stored before the stream goes on from `offset`.
    pub(super) fn is_due(&self, offset: u64) -> bool {
        self.waiting.front().is_some_and(|reading| reading.offset <= offset)
    }

    /// Stores the copies that are due at `offset`, or all if the stream has ended.
    pub(super) async fn store(
        &mut self,
        session: &Session,
        writer: &mut Writer,
        shard: Option<usize>,
        offset: Option<u64>,
    ) -> Result<(), End> {
        // The commands so far may still pass their doubts on to other keys.
        writer.commit(session).await?;
        while self.is_due(offset.unwrap_or(u64::MAX))
            && let Some(Reading { name, dump, .. }) = self.waiting.pop_front()
        {
            let command = match &dump {
                Some(dump) => restore(&name.1, &dump.payload, dump.expires_at),
                None => OwnedArgs::from_iter([&b"UNLINK"[..], &name.1]),
            };
            writer.add(shard, name.0, command.as_args())?;
            // An empty hash cannot be held here, and keeps its expiry when it gets a field.
            if offset.is_some() && dump.is_some_and(|dump| rdb::is_empty_hash(&dump.payload)) {
                writer.doubts.of(shard).insert(name, None);
            } else {
                writer.doubts.of(shard).remove(&name);
            }
        }
        writer.commit(session).await
    }

    /// Copies all keys that are in doubt, once the stream has ended.
    pub(super) async fn finish(&mut self, session: &Session, shard: &Shard) -> Result<(), End> {
        self.follow(&shard.feed().id);
        loop {
            let mut writer = session.writer.lock().await;
            self.store(session, &mut writer, shard.number, None).await?;
            if writer.doubts.of(shard.number).is_empty() {
                return Ok(());
            }
            drop(writer);
            match self.read(session, shard).await {
                Ok(()) => {}
                Err(Break::End(end)) => return Err(end),
                Err(Break::Link(why)) => give_up(session, shard, &why).await?,
            }
        }
    }

    async fn read(&mut self, session: &Session, shard: &Shard) -> Result<(), Break> {
        let names: Vec<Name> =
            session.writer.lock().await.doubts.of(shard.number).keys().take(MAX_KEYS).cloned().collect();
        if names.is_empty() {
            return Ok(());
        }
        let (address, id) = (shard.feed().address.clone(), shard.feed().id.clone());
        self.follow(&id);
        let (mut client, mut bytes, began) = (session.connect(address).await?, 0, Instant::now());
        client.max_reply_bytes = u32::MAX as usize;
        for batch in names.chunks(BATCH_KEYS) {
            batch.iter().for_each(|name| queue(&mut client, name));
            let mut replies = client.replies().await?;
            for (name, replies) in batch.iter().zip(replies.chunks_mut(REQUESTS)) {
                match parse(name, replies, &id) {
                    Ok(reading) => {
                        bytes += name.1.len() + reading.dump.as_ref().map_or(0, |dump| dump.payload.len());
                        self.waiting.push_back(reading);
                    }
                    // Its slot has moved, or is about to.
                    Err(ClientError::Refused(text))
                        if shard.number.is_some() && Redirection::is_like(&text) =>
                    {
                        let mut writer = session.writer.lock().await;
                        writer.doubts.of(shard.number).remove(name);
                        writer.note_moved(name.0, &name.1);
                        writer.commit(session).await?;
                    }
                    Err(ClientError::Refused(text))
                        if matches!(ErrorCode::of(&text), ErrorCode::Generic | ErrorCode::NoPerm) =>
                    {
                        return Ok(give_up(session, shard, &shown(&text)).await?);
                    }
                    Err(error) => return Err(error.into()),
                }
            }
            if bytes > MAX_BYTES || began.elapsed() > MAX_TIME {
                break;
            }
        }
        Ok(())
    }
}

/// Leaves the keys as a replica of the source has them, unless a command has failed on one.
async fn give_up(session: &Session, shard: &Shard, why: &str) -> Result<(), End> {
    let keys = std::mem::take(session.writer.lock().await.doubts.of(shard.number));
    if let Some(failure) = keys.into_values().flatten().next() {
        return Err(End::Stop(format!("{failure}, and the key cannot be read from the source: {why}")));
    }
    session.warn(format!(
        "JSON documents, new Bloom filters and hashes with expired fields may differ, as they cannot be read from the source: {why}"
    ));
    Ok(())
}

/// How many requests [`queue`] adds.
const REQUESTS: usize = 6;

fn queue(client: &mut Client, (db, key): &Name) {
    client.queue(["SELECT", &db.to_string()]);
    client.queue(["MULTI"]);
    client.queue([&b"DUMP"[..], key]);
    client.queue([&b"PEXPIRETIME"[..], key]);
    client.queue(["INFO", "replication"]);
    client.queue(["EXEC"]);
}

/// Parses the `replies` to [`queue`] of a server whose stream should have this `id`.
fn parse(name: &Name, replies: &mut [Reply], id: &str) -> Result<Reading, ClientError> {
    if let Some(Reply::Error(text)) = replies.iter().find(|reply| matches!(reply, Reply::Error(_))) {
        return Err(ClientError::Refused(text.clone()));
    }
    let garbled = || ClientError::Garbled("no value of the stream that is followed".into());
    let Some(Reply::Array(results)) = replies.last_mut() else { return Err(garbled()) };
    let [value, Reply::Int(at_ms), Reply::Bulk(info)] = &mut results[..] else { return Err(garbled()) };
    let info = String::from_utf8_lossy(info);
    let field = |name: &str| info.lines().find_map(|line| line.strip_prefix(name));
    let offset = field("master_repl_offset:").filter(|_| field("master_replid:") == Some(id));
    let offset = offset.and_then(|offset| offset.parse().ok()).ok_or_else(garbled)?;
    let dump = match value {
        Reply::Null => None,
        Reply::Bulk(payload) => {
            Some(Dump { payload: std::mem::take(payload), expires_at: (*at_ms >= 0).then_some(*at_ms) })
        }
        _ => return Err(garbled()),
    };
    Ok(Reading { name: name.clone(), dump, offset })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_is_not_stored_in_the_stream_of_another_primary() {
        let mut repairs = Repairs::default();
        repairs.follow("first");
        repairs.waiting.push_back(Reading { name: (0, b"key".to_vec()), dump: None, offset: 9 });
        repairs.follow("first");
        assert!(repairs.is_due(9));
        repairs.follow("heir");
        assert!(!repairs.is_due(9));
    }
}

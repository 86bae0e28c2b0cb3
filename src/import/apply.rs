//! Applies what a shard has received: its snapshot, then its stream, in batches.

use super::caches;
use super::repair::{self, Repairs};
use super::session::{End, Session};
use super::shard::{Fate, Shard};
use super::snapshot;
use super::standby::Echo;
use super::writer::{COPIES, Writer};
use crate::client::shown;
use crate::engine::parse::is;
use crate::memory::{self, For};
use crate::persistence::foreign;
use crate::persistence::outline::{self, Outline};
use crate::state::export::standby::{CACHES, INDEX, STALLED, TIME};
use shoal_protocol::resp::replication::{StreamParser, Unit};
use shoal_protocol::resp::{Args, OwnedArgs, parse_u64};
use std::io::Read;
use std::ops::RangeInclusive;

/// How much of the stream is applied at a time.
const BATCH_BYTES: u64 = 64 << 10;
/// What a command and an argument take beyond their bytes, in the lists of the parser, the writer and the node.
const COMMAND_BYTES: usize = 768;
const ARGUMENT_BYTES: usize = 96;

/// The command or transaction whose end has not been read yet. It counts from the start of a batch.
#[derive(Default)]
struct Unfinished {
    offset: u64,
    bytes: usize,
    /// The memory that applying it will take.
    cost: usize,
}

impl Unfinished {
    /// Adds a `batch` of a stream that has been applied up to `offset`; false if there is no memory for that.
    fn admit(&mut self, offset: u64, batch: &[u8]) -> bool {
        if offset != self.offset {
            *self = Unfinished { offset, ..Unfinished::default() };
        }
        let count = |mark: &str| memchr::memmem::find_iter(batch, mark).count();
        self.bytes += batch.len();
        self.cost +=
            (1 + COPIES) * batch.len() + COMMAND_BYTES * count("\r\n*") + ARGUMENT_BYTES * count("\r\n$");
        self.bytes <= memory::SMALL_BYTES || memory::fits(For::Work, self.cost)
    }
}

/// Applies everything that `shard` receives, until it is closed.
pub(super) async fn run(session: &Session, shard: &Shard) -> Result<(), End> {
    let (mut parser, mut db, mut offset, mut snapshots) = (StreamParser::default(), 0, 0, 0);
    let (mut bytes, mut repairs) = (Vec::new(), Repairs::default());
    let mut unfinished = Unfinished::default();
    loop {
        if shard.feed().snapshots == snapshots {
            repairs.read_if_due(session, shard).await?;
        }
        if repairs.is_due(offset) {
            repairs.store(session, &mut *session.writer.lock().await, shard.number, Some(offset)).await?;
        }
        if shard.feed().is_shoal {
            caches::retry_if_due(session).await?;
        }
        let has_work = shard.until(|feed| feed.snapshot.is_some() || feed.stream.len() > 0 || feed.is_closed);
        if tokio::time::timeout(repair::INTERVAL, has_work).await.is_err() {
            continue;
        }
        let address = shard.feed().address.clone();
        if let Some(snapshot) = shard.change(|feed| feed.snapshot.take()) {
            (snapshots, repairs) = (shard.feed().snapshots, Repairs::default());
            offset = shard.change(|feed| feed.received - feed.stream.len());
            unfinished = Unfinished::default();
            (parser, db) = (StreamParser::default(), snapshot::load(session, shard, snapshot).await?);
        } else if shard.feed().stream.len() > 0 {
            bytes.clear();
            let read = shard.change(|feed| (&mut feed.stream).take(BATCH_BYTES).read_to_end(&mut bytes));
            read.map_err(|error| End::Restart(format!("cannot read back what {address} has sent: {error}")))?;
            if !unfinished.admit(offset, &bytes) {
                return Err(End::Stop(format!(
                    "at offset {offset} of the stream from {address}: the process has no memory for a command or \
                     transaction of about {} bytes or more",
                    unfinished.bytes
                )));
            }
            parser.feed(&bytes);
            repairs.follow(&shard.feed().id);
            let mut writer = session.writer.lock().await;
            let applied =
                apply(session, &mut writer, &mut repairs, shard, &mut parser, &mut db, &mut offset).await;
            // What came before a command that cannot be followed is kept.
            if matches!(applied, Ok(_) | Err(End::Stop(_))) {
                writer.commit(session).await?;
            }
            let echo = applied.map_err(|end| match end {
                End::Stop(why) => {
                    End::Stop(format!("at offset {offset} of the stream from {address}: {why}"))
                }
                other => other,
            })?;
            shard.change(|feed| echo.into_iter().for_each(|echo| feed.clock.note(echo)));
        } else {
            break;
        }
        if shard.feed().snapshots == snapshots {
            shard.change(|feed| feed.note_applied(offset));
        }
    }
    if shard.feed().fate == Fate::Gone {
        let mut writer = session.writer.lock().await;
        writer.indexes.set(shard.number, Outline::default());
        writer.recheck(session, |owner, _| owner == shard.number).await?;
        writer.commit(session).await
    } else {
        repairs.finish(session, shard).await
    }
}

/// Hands the whole units in `parser` to `writer`, and advances `offset`. Returns the last echo among them.
async fn apply(
    session: &Session,
    writer: &mut Writer,
    repairs: &mut Repairs,
    source: &Shard,
    parser: &mut StreamParser,
    db: &mut usize,
    offset: &mut u64,
) -> Result<Option<Echo>, End> {
    let (is_shoal, shard, mut last_echo) = (source.feed().is_shoal, source.number, None);
    while let Some(Unit { commands, bytes }) = parser.parse().map_err(|error| End::Stop(error.to_string()))? {
        let meanings = commands.iter().map(|command| meaning(command.as_args(), shard.is_some()));
        let meanings: Vec<Meaning> = meanings.collect::<Result<_, _>>()?;
        // Nothing of a transaction is applied unless all of it can be.
        let mut checked_db = *db;
        for (command, meaning) in commands.iter().zip(&meanings) {
            match meaning {
                Meaning::Select(selected) => checked_db = *selected,
                Meaning::Run => drop(writer.check(checked_db, command.as_args())?),
                _ => {}
            }
        }
        writer.begin_unit(meanings.iter().filter(|meaning| matches!(meaning, Meaning::Run)).count() > 1);
        for (command, meaning) in commands.iter().map(OwnedArgs::as_args).zip(meanings) {
            if foreign::is_flush(command) {
                writer.indexes.note_flush(shard, is_shoal);
            }
            match meaning {
                Meaning::Nothing => {}
                Meaning::Search => writer.indexes.follow(session, shard, *db, command),
                Meaning::Index { db } => writer.indexes.follow(session, shard, db, command.from(3)),
                Meaning::Echo(echo) => last_echo = Some(echo),
                Meaning::Caches => caches::define(session, writer, &command[2], &command[3]).await?,
                Meaning::Select(selected) => *db = selected,
                Meaning::Run => {
                    let exact = writer
                        .filter_defaults
                        .entry(shard)
                        .or_default()
                        .spell_out(session, source, command)
                        .await?;
                    writer.replay(shard, *db, exact.as_ref().map_or(command, OwnedArgs::as_args))?
                }
                Meaning::FlushShard { all } => {
                    writer.flush_shard(session, shard, (!all).then_some(*db)).await?
                }
                Meaning::DropSlots(slots) => {
                    writer
                        .recheck(session, |_, slot| slots.iter().any(|range| range.contains(&slot)))
                        .await?;
                }
            }
        }
        *offset += bytes;
        if repairs.is_due(*offset) {
            repairs.store(session, writer, shard, Some(*offset)).await?;
        }
    }
    Ok(last_echo)
}

/// What a command of the stream means for the import.
enum Meaning {
    Nothing,
    Echo(Echo),
    /// [`CACHES`].
    Caches,
    /// [`INDEX`].
    Index {
        db: usize,
    },
    /// A command of search from Redis.
    Search,
    Select(usize),
    Run,
    /// A shard of a cluster has removed its keys, of all databases or of the selected one.
    FlushShard {
        all: bool,
    },
    /// A shard of a cluster has removed its keys of these slots, which another may have got.
    DropSlots(Vec<RangeInclusive<u16>>),
}

fn meaning(args: Args, in_cluster: bool) -> Result<Meaning, End> {
    let malformed = || End::Stop(format!("the source sends a malformed {}", shown(&args[0])));
    let is_named = |name| is(&args[0], name);
    let has_subcommand = |name| is_named("cluster") && args.get(1).is_some_and(|word| is(word, name));
    let has_option =
        |name, values: usize| is_named("replconf") && args.len() >= 2 + values && is(&args[1], name);
    Ok(if has_option(TIME, 1) || has_option(STALLED, 1) {
        Meaning::Echo(Echo {
            time: parse_u64(&args[2]).ok_or_else(malformed)?,
            is_whole: has_option(TIME, 1),
        })
    } else if has_option(CACHES, 2) {
        Meaning::Caches
    } else if has_option(INDEX, 2) {
        Meaning::Index { db: parse_u64(&args[2]).ok_or_else(malformed)? as usize }
    } else if outline::is_of_search(args) {
        Meaning::Search
    } else if is_named("ping") || is_named("replconf") || has_subcommand("syncslots") {
        // GETACK advances the offset, which the link acknowledges.
        Meaning::Nothing
    } else if is_named("select") {
        Meaning::Select(args.get(1).and_then(parse_u64).ok_or_else(malformed)? as usize)
    } else if !in_cluster {
        Meaning::Run
    } else if foreign::is_flush(args) {
        Meaning::FlushShard { all: is_named("flushall") }
    } else {
        foreign::dropped_slots(args).map_or(Meaning::Run, Meaning::DropSlots)
    })
}

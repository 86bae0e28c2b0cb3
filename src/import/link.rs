//! The replication link to a primary of the source: the handshake, PSYNC, and acknowledgements.
//!
//! The link only fills spools, and waits for Shoal only at `replica-full-sync-buffer-limit`: a primary drops a replica that
//! does not read. It acknowledges what the nodes have, so WAIT at the source covers them.

use super::lineage::{self, Primary};
use super::session::{Break, End, Method, RETRY_DELAY, Session};
use super::shard::{Fate, Shard};
use super::standby;
use crate::client::{Address, Client, ClientError, mentions, shown};
use crate::config::id;
use crate::persistence::spool::Spool;
use crate::state::export::standby::TIME;
use crate::state::import::Phase;
use crate::text::error_code::ErrorCode;
use shoal_protocol::resp::Reply;
use shoal_protocol::resp::replication::{SyncEvent, SyncParser};
use std::convert::Infallible;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use tokio::time::{MissedTickBehavior, sleep};

/// How often the offset is acknowledged if it does not change.
pub(super) const ACK_INTERVAL: Duration = Duration::from_millis(250);
/// The first pause before a link is opened again, which is short, as the source's backlog is small.
const FIRST_RETRY_DELAY: Duration = Duration::from_millis(20);
/// The newest Valkey whose snapshots Shoal reads. Valkey sends hashes with expiring fields only to those that say so.
const VALKEY_VERSION: &str = "9.1.0";

/// Keeps a link open, until the session has to end.
pub(super) async fn run(session: &Rc<Session>, shard: &Shard) -> End {
    let mut delay = FIRST_RETRY_DELAY;
    loop {
        let (address, began) = (shard.feed().address.clone(), Instant::now());
        let why = tokio::select! {
            Err(broken) = receive(session, shard, &address) => match broken {
                Break::Link(why) => why,
                Break::End(end) => return end,
            },
            () = shard.until(|feed| feed.address != address) => "another node is the primary".to_string(),
        };
        if shard.feed().problem.as_ref() != Some(&why) {
            tracing::warn!("no replication link to {address}: {why}");
        }
        let has_worked = shard.feed().link == Phase::Following && began.elapsed() > RETRY_DELAY;
        shard.change(|feed| {
            feed.is_checking = false;
            (feed.link, feed.problem, feed.failures) = (Phase::Connecting, Some(why), feed.failures + 1)
        });
        delay = if has_worked { FIRST_RETRY_DELAY } else { RETRY_DELAY.min(delay * 2) };
        sleep(delay).await;
    }
}

/// Opens a link and receives until it breaks.
async fn receive(session: &Rc<Session>, shard: &Shard, address: &Address) -> Result<Infallible, Break> {
    let mut client = session.connect(address.clone()).await?;
    let mut primary = greet(session, shard, address, &mut client).await?;
    let (id, next) = (shard.feed().id.clone(), shard.feed().received + 1);
    client.queue(if id.is_empty() {
        ["PSYNC", "?", "-1"].map(String::from)
    } else {
        ["PSYNC".into(), id, next.to_string()]
    });
    client.send().await?;
    // The loop keeps the time.
    client.timeout = Duration::MAX;
    let dir = PathBuf::from(&*session.state.config.text(id::DIR));
    let mut link = Link { session, shard, address, dir, is_shoal: primary.site.is_some(), sync: None };
    let mut offer = None;
    let (mut parser, mut acknowledged, began) = (SyncParser::default(), None, Instant::now());
    let mut ticks = tokio::time::interval(ACK_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        let garbled =
            |error| Break::End(End::Stop(format!("{address} sends no replication stream: {error}")));
        loop {
            if link.is_shoal && shard.feed().link == Phase::Connecting {
                offer = offer.or_else(|| standby::take_offer(&mut client));
            }
            let Some((event, len)) = parser.parse(client.input()).map_err(garbled)? else { break };
            match &event {
                SyncEvent::FullSync { id, .. } => {
                    primary.note_snapshot(id, offer);
                    shard.change(|feed| feed.is_checking = true);
                    lineage::admit(session, shard, primary.clone()).await?;
                    shard.change(|feed| (feed.is_checking, feed.heard) = (false, Some(Instant::now())));
                }
                SyncEvent::Continue(_) if !link.is_shoal => {
                    lineage::admit_heir(session, primary.clone()).await?
                }
                _ => {}
            }
            link.take(event)?;
            client.consume(len);
        }
        // After a diskless sync, the primary sends nothing until it gets an acknowledgement.
        let due =
            |feed: &super::shard::Feed| (feed.link == Phase::Following).then(|| feed.applied.unwrap_or(0));
        let offset = due(&shard.feed());
        if let Some(offset) = offset.filter(|_| offset != acknowledged) {
            // Each time that comes back is acknowledged, so only a cut-over, which waits for one, sends it every time.
            let has_time = link.is_shoal && (acknowledged.is_none() || shard.feed().fate == Fate::CutOver);
            let (offset, time) = (offset.to_string(), shard.feed().clock.time().to_string());
            client.queue(
                ["REPLCONF", "ACK", &offset]
                    .into_iter()
                    .chain([TIME, &time].into_iter().filter(|_| has_time)),
            );
            let sent = tokio::time::timeout(session.timeout(), client.send()).await;
            sent.map_err(|_| Break::Link("the source reads nothing".into()))??;
        }
        acknowledged = offset;
        let limit = session.state.config.size(id::REPLICA_FULL_SYNC_BUFFER_LIMIT) as u64;
        let is_full = shard.feed().has_buffered(limit);
        tokio::select! {
            filled = client.fill(), if !is_full => {
                filled?;
                shard.change(|feed| feed.heard = Some(Instant::now()));
            }
            () = shard.until(|feed| due(feed) != acknowledged || feed.has_buffered(limit) != is_full) => {}
            _ = ticks.tick() => acknowledged = None,
        }
        if is_full {
            // A source that is not read must not count as silent.
            shard.change(|feed| feed.heard = Some(Instant::now()));
        }
        if shard.feed().silence(began) > session.timeout() {
            return Err(Break::Link(format!(
                "the source has been silent for {:?} (repl-timeout)",
                session.timeout()
            )));
        }
    }
}

/// Checks what kind of server this is, and tells it about its replica.
async fn greet(
    session: &Session,
    shard: &Shard,
    address: &Address,
    client: &mut Client,
) -> Result<Primary, Break> {
    if let Reply::Error(text) = client.call(["PING"]).await?
        && ErrorCode::of(&text) != ErrorCode::NoPerm
    {
        return Err(ClientError::Refused(text).into());
    }
    let info = client.info().await?;
    let is_sentinel = ["redis_mode", "server_mode"].iter().any(|name| info.field(name) == Some("sentinel"));
    if is_sentinel {
        return Err(End::Stop("the source is a Sentinel: name its primary".into()).into());
    }
    let site = standby::greet(&session.state, client, &info).await?;
    let known = session.recorder.record().await.site.map(|known| known.id);
    match (shard.number, info.field("role")) {
        (None, _) if *address != session.source() && site.as_ref().map(|site| &site.id) != known.as_ref() => {
            shard.change(|feed| feed.address = session.source());
            return Err(Break::Link("it is no node of the source any more".into()));
        }
        (None, _) if site.is_some() => {}
        _ if site.is_some() => return Err(End::Restart("the source has become Shoal".into()).into()),
        (None, _) if info.is_cluster() => return Err(End::Switch(Method::Cluster).into()),
        (None, None) => {
            session.warn(
                "the source refuses INFO: if it is a node of a cluster, only its shard is followed".into(),
            );
        }
        // It may hold the keys of another shard by now.
        (Some(_), Some("slave")) => return Err(Break::Link("it has become a replica".into())),
        _ => {}
    }
    let config = &session.state.config;
    let ports = [id::REPLICA_ANNOUNCE_PORT, id::PORT, id::TLS_PORT].map(|port| config.int(port));
    let skips_plain = config.flag(id::TLS_REPLICATION) && ports[2] != 0;
    let port =
        [ports[0], if skips_plain { 0 } else { ports[1] }, ports[2]].into_iter().find(|port| *port != 0);
    client.queue(["REPLCONF", "listening-port", &port.unwrap_or(0).to_string()]);
    if let ip @ [_, ..] = config.text(id::REPLICA_ANNOUNCE_IP).as_bytes() {
        client.queue([&b"REPLCONF"[..], b"ip-address", ip]);
    }
    client.queue(["REPLCONF", "capa", "eof", "capa", "psync2"]);
    client.queue(["REPLCONF", "version", VALKEY_VERSION]);
    // A server need not know all of these.
    client.replies().await?;
    let mut primary = Primary::ask(client, address, &info, session.state.keyspace.databases()).await?;
    if let Some(site) = site {
        primary.site = Some(standby::reached_at(site, address).await);
    }
    Ok(primary)
}

/// A link after PSYNC.
struct Link<'a> {
    session: &'a Session,
    shard: &'a Shard,
    address: &'a Address,
    /// Where the spools keep their files.
    dir: PathBuf,
    is_shoal: bool,
    /// The snapshot that is arriving, with its replication id and offset.
    sync: Option<(Spool, String, u64)>,
}

impl Link<'_> {
    fn take(&mut self, event: SyncEvent) -> Result<(), Break> {
        let Link { session, shard, address, ref dir, .. } = *self;
        let no_room = |error| format!("cannot keep what {address} sends in {}: {error}", dir.display());
        match event {
            SyncEvent::KeepAlive => {}
            // DUMP would leave tags and flags behind.
            SyncEvent::Refused(text) if self.sync.is_none() && !self.is_shoal && is_final(text) => {
                return Err(End::Switch(Method::Scan(shown(text))).into());
            }
            SyncEvent::Refused(text) => return Err(ClientError::Refused(text.to_vec()).into()),
            SyncEvent::FullSync { id, offset } => {
                tracing::info!("full sync from {address}");
                self.sync = Some((Spool::default(), id, offset));
                session.progress.borrow_mut().full_syncs += 1;
                shard.change(|feed| {
                    (feed.link, feed.problem, feed.snapshot_bytes) = (Phase::Receiving, None, (0, None))
                });
            }
            SyncEvent::Continue(_) if shard.feed().id.is_empty() => {
                return Err(End::Stop(format!("{address} continues a stream that has never begun")).into());
            }
            SyncEvent::Continue(id) => {
                tracing::info!("the stream from {address} goes on at offset {}", shard.feed().received);
                session.progress.borrow_mut().resumed += 1;
                shard.change(|feed| {
                    (feed.link, feed.problem) = (Phase::Following, None);
                    feed.id = id.unwrap_or_else(|| feed.id.clone());
                });
            }
            SyncEvent::SnapshotBegins(len) => shard.change(|feed| feed.snapshot_bytes.1 = len),
            SyncEvent::Snapshot(bytes) => {
                if let Some((spool, ..)) = &mut self.sync {
                    // Another attempt would cost the source another snapshot, and fail as well.
                    spool.push(bytes, dir).map_err(|error| End::Stop(no_room(error)))?;
                    shard.change(|feed| feed.snapshot_bytes.0 = spool.len());
                }
            }
            SyncEvent::SnapshotEnds => {
                if let Some((spool, id, offset)) = self.sync.take() {
                    session.has_begun.store(true, Ordering::Relaxed);
                    shard.change(|feed| {
                        feed.is_shoal = self.is_shoal;
                        feed.note_snapshot(spool, id, offset)
                    });
                }
            }
            SyncEvent::Stream(bytes) => {
                let pushed = shard
                    .change(|feed| feed.stream.push(bytes, dir).map(|()| feed.note_received(bytes.len())));
                pushed.map_err(|error| Break::Link(no_room(error)))?;
            }
        }
        Ok(())
    }
}

/// Whether an `error` of PSYNC means that the server does not offer it, and not that it is busy.
fn is_final(error: &[u8]) -> bool {
    let passes =
        ["BGSAVE", "failing over", "max number of clients"].iter().any(|words| mentions(error, words));
    match ErrorCode::of(error) {
        ErrorCode::NoPerm => true,
        ErrorCode::Generic => !passes,
        _ => false,
    }
}

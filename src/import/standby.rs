//! What differs when the source is another Shoal site (`state/export/standby.rs`): one node sends the whole cluster, any
//! other can take its place, and the lag is known from end to end.

use super::session::{Break, End, Session};
use super::shard::{SILENCE_TIMEOUT, Shard};
use crate::client::{Address, Client, ClientError, Info};
use crate::state::cluster::announced::Approach;
use crate::state::export::standby::{HELLO, OFFER, Offer, Site};
use crate::state::import::{Phase, Record};
use crate::state::{State, unix_ms};
use crate::text::error_code::ErrorCode;
use crate::transport::names::{self, Host};
use shoal_protocol::resp::Reply;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::time::{Duration, Instant};
use tokio::time::{sleep, timeout};

/// How often the site is asked for its nodes while the link works, and while it does not.
const REFRESH_INTERVAL: Duration = Duration::from_secs(10);
const SEARCH_INTERVAL: Duration = Duration::from_millis(500);
/// How long a node may be silent before the others are asked about it, and how long each of those may.
const SILENCE: Duration = Duration::from_secs(2);
/// During a takeover: how often the link is looked at, and how often it may fail.
const POLL_INTERVAL: Duration = Duration::from_millis(2);
const MAX_FAILURES: u64 = 3;
/// By how much the lag may be overstated after a restart.
const RECORD_INTERVAL_MS: i64 = 60_000;

/// Tells the server with this `info` that `client` is a standby, and returns its site; `None` if it is not Shoal.
pub(super) async fn greet(state: &State, client: &mut Client, info: &Info) -> Result<Option<Site>, Break> {
    if !info.is_shoal() && info.fields().next().is_some() {
        return Ok(None);
    }
    let by_tls = state.import_login().is_tls;
    match client.call(["REPLCONF", HELLO, if by_tls { "tls" } else { "plain" }]).await? {
        Reply::Bulk(json) if let Ok(site) = serde_json::from_slice::<Site>(&json) => {
            if site.id == Site::of(state, Approach::default()).id {
                return Err(End::Unfit(
                    "the source is this Shoal node, or one of its cluster; nodes get copies by --join".into(),
                )
                .into());
            }
            Ok(Some(site))
        }
        _ if !info.is_shoal() => Ok(None),
        Reply::Error(text) if ErrorCode::of(&text) != ErrorCode::Generic => {
            Err(ClientError::Refused(text).into())
        }
        _ => Err(End::Unfit(
            "the source is a Shoal node that must be upgraded before it can be followed".into(),
        )
        .into()),
    }
}

/// Takes the offer of a snapshot from the input of `client`, if all of that comes next.
pub(super) fn take_offer(client: &mut Client) -> Option<Offer> {
    let rest = client.input().strip_prefix(OFFER.as_bytes())?;
    let len = memchr::memchr(b'\n', rest)? + 1;
    let offer = serde_json::from_slice(&rest[..len]).ok()?;
    client.consume(OFFER.len() + len);
    Some(offer)
}

/// The `site` as it is recorded. Unless `address` is that of one of its nodes, they are left out: behind a tunnel or a load
/// balancer, their addresses may be somebody else's.
pub(super) async fn reached_at(mut site: Site, address: &Address) -> Site {
    if !has_node(&site, address).await {
        site.nodes.clear();
    }
    site
}

async fn has_node(site: &Site, address: &Address) -> bool {
    if site.nodes.contains(&(address.host.clone(), address.port)) {
        return true;
    }
    let wanted = resolve(&address.host, address.port).await;
    for (host, port) in site.nodes.iter().filter(|(_, port)| *port == address.port) {
        if resolve(host, *port).await.iter().any(|found| wanted.contains(found)) {
            return true;
        }
    }
    false
}

async fn resolve(host: &str, port: u16) -> Vec<SocketAddr> {
    names::resolve(Host::Server, host, port).await.unwrap_or_default()
}

/// Keeps the site's nodes on record, and points `shard` at another once the site has lost the one that it follows. That
/// costs a full sync, so a link that is merely cut is waited for.
pub(super) async fn steer(session: &Session, shard: &Shard) -> Result<Infallible, End> {
    let (began, mut refreshed) = (Instant::now(), Instant::now());
    loop {
        sleep(SEARCH_INTERVAL).await;
        let (record, named) = (session.recorder.record().await, session.source());
        let Some(site) = record.site.filter(|_| record.source == named.to_string()) else { continue };
        // A failure is tried again, and is not worth the full sync of a new session.
        if let Err(End::Restart(why)) = record_time(session, shard).await {
            tracing::warn!("the standby goes on, but {why}");
        }
        let present = shard.feed().address.clone();
        if shard.feed().link == Phase::Connecting || shard.feed().silence(began) > SILENCE {
            if let Some(next) =
                successor(session, &site, &present).await.filter(|_| session.source() == named)
            {
                tracing::warn!("the source has lost its node {present}: {next} is followed instead");
                shard.change(|feed| feed.address = next);
            }
        } else if refreshed.elapsed() > REFRESH_INTERVAL {
            refreshed = Instant::now();
            if let Some(now) = ask(session, &present).await.filter(|now| now.id == site.id)
                && has_node(&now, &present).await
            {
                session.recorder.change(|record| record.site = Some(now)).await?;
            }
        }
    }
}

/// Records up to when the standby has all writes, if the record is [`RECORD_INTERVAL_MS`] behind that.
async fn record_time(session: &Session, shard: &Shard) -> Result<(), End> {
    let progress = shard.progress(true);
    let current_ms = unix_ms().saturating_sub_unsigned(progress.lag_ms);
    let note = |record: &mut Record| {
        if progress.phase == Phase::Following && record.current_ms < Some(current_ms - RECORD_INTERVAL_MS) {
            record.current_ms = Some(current_ms);
        }
    };
    session.recorder.change(note).await
}

/// A node of the `site` which says that it serves and the `present` one does not.
async fn successor(session: &Session, site: &Site, present: &Address) -> Option<Address> {
    let others = site.nodes.iter().cloned().map(|(host, port)| Address { host, port });
    for other in [session.source()].into_iter().chain(others).filter(|other| other != present) {
        if let Some(now) =
            ask(session, &other).await.filter(|now| now.id == site.id || other == session.source())
            && !has_node(&now, present).await
            && has_node(&now, &other).await
        {
            return Some(other);
        }
    }
    None
}

async fn ask(session: &Session, address: &Address) -> Option<Site> {
    let asked =
        async { greet(&session.state, &mut session.connect(address.clone()).await?, &Info::default()).await };
    timeout(SILENCE, asked).await.ok()?.ok()?
}

/// Waits until the nodes have all that the site has now; false once it turns out to be dead, silent or without some partitions.
pub(super) async fn catch_up(shard: &Shard) -> bool {
    let (began, failures) = (Instant::now(), shard.feed().failures);
    let mut linked = began;
    loop {
        sleep(POLL_INTERVAL).await;
        let feed = shard.feed();
        if feed.clock.as_of >= began {
            return true;
        }
        // A site without a majority keeps a new link alive, but never begins to send.
        if feed.link != Phase::Connecting {
            linked = Instant::now();
        }
        let is_silent = feed.silence(began).max(linked.elapsed()) > SILENCE_TIMEOUT;
        if is_silent || feed.failures - failures >= MAX_FAILURES || feed.clock.stalled >= Some(began) {
            return false;
        }
    }
}

/// A time of the [`Clock`] that the source has sent back.
#[derive(Clone, Copy)]
pub(super) struct Echo {
    pub(super) time: u64,
    /// Whether all writes up to then have come before it.
    pub(super) is_whole: bool,
}

/// Up to when the nodes have all writes of the source, by this node's clock.
pub(super) struct Clock {
    began: Instant,
    as_of: Instant,
    /// How long ago that was when it became known.
    delay: Duration,
    /// When the source was last known to lack partitions.
    stalled: Option<Instant>,
}

impl Default for Clock {
    fn default() -> Clock {
        Clock { began: Instant::now(), as_of: Instant::now(), delay: Duration::ZERO, stalled: None }
    }
}

impl Clock {
    /// The time to send to the source.
    pub(super) fn time(&self) -> u64 {
        self.began.elapsed().as_nanos() as u64
    }

    /// Notes that the stream is applied up to an `echo`.
    pub(super) fn note(&mut self, echo: Echo) {
        let sent = self.began + Duration::from_nanos(echo.time.min(self.time()));
        if echo.is_whole {
            (self.as_of, self.delay) = (sent, sent.elapsed());
        } else {
            self.stalled = Some(sent);
        }
    }

    /// How far the nodes are behind, if the time is sent at this `interval`.
    pub(super) fn lag(&self, interval: Duration) -> Duration {
        self.delay.max(self.as_of.elapsed().saturating_sub(interval))
    }
}

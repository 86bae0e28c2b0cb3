//! Takes an ejected server back once it answers, and has lost the keys that were changed meanwhile (`state/upstream/ejections.rs`).

use super::{Dialect, Effect, Exchange, Expect, Pool, Target};
use crate::client::memcached::{is_plain_key, meta_key, stat, status};
use crate::client::shown;
use crate::command::memcache::binary_delete;
use crate::config::upstream::Kind;
use crate::state::upstream::ejections::{BATCH_KEYS, Displaced, Ejections, Next};
use crate::worker::tasks::spawn_local;
use shoal_protocol::memcache::binary::Status;
use std::pin::pin;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// How often a server is tried that cannot return yet, and after how many tries the log repeats why.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);
const LOOKS_PER_WARNING: usize = 60;
/// Requests wait for a batch of deletions for this long, and for twice the time that the last batch has taken.
const HOLD: Duration = Duration::from_millis(50);

/// Begins to readmit the ejected servers that answer again.
pub(super) fn begin(pool: &Rc<Pool>) {
    for server in pool.ejections.ejected() {
        if !pool.server(server).dialer.stats.is_down() && pool.ejections.claim(server) {
            let attempt =
                Attempt { ejections: Arc::clone(&pool.ejections), server, is_claimed: true, holds: false };
            spawn_local(attempt.run(Rc::downgrade(pool)));
        }
    }
}

/// The readmission of a server. If it is dropped, another may begin.
struct Attempt {
    ejections: Arc<Ejections>,
    server: usize,
    is_claimed: bool,
    /// Whether requests wait for it.
    holds: bool,
}

impl Attempt {
    async fn run(mut self, pool: Weak<Pool>) -> Option<()> {
        let mut last_time = None;
        let leftovers = loop {
            match self.ejections.next(self.server) {
                Next::Delete(keys) => {
                    // Requests wait for the last keys, or a steady stream of new ones would keep it from ever ending.
                    // They never wait for a server that has yet to show that it deletes.
                    self.hold(last_time.is_some() && (self.holds || keys.len() < BATCH_KEYS));
                    last_time =
                        Some(self.delete(&pool, &keys, HOLD + 2 * last_time.unwrap_or_default()).await?);
                }
                Next::Emptiness => {
                    self.hold(false);
                    await_emptiness(&pool, self.server).await?;
                    self.ejections.note_empty(self.server);
                }
                Next::Readmitted(leftovers) => break leftovers,
            }
        };
        self.is_claimed = false;
        self.hold(false);
        tracing::info!("{} is back in its pool", pool.upgrade()?.server(self.server).dialer.name);
        clear_stand_ins(&pool, &leftovers).await
    }

    /// Deletes `keys` at the server, and holds requests back for no longer than `limit`. Returns how long the successful try has taken;
    /// `None` if the server is down, or the pool has ended.
    async fn delete(&mut self, pool: &Weak<Pool>, keys: &[Displaced], limit: Duration) -> Option<Duration> {
        let server = self.server;
        for look in (0..LOOKS_PER_WARNING).cycle() {
            let (pool, began) = (while_up(pool, server)?, Instant::now());
            let mut deleting = pin!(delete(&pool, keys.iter().map(|key| (server, key))));
            let outcome = match timeout(limit, &mut deleting).await {
                Ok(outcome) => outcome,
                Err(_) => {
                    self.hold(false);
                    deleting.await
                }
            };
            let Err(why) = outcome else { return Some(began.elapsed()) };
            self.hold(false);
            if look == 0 {
                tracing::warn!(
                    "{} stays ejected, as its old values cannot be deleted: {why}",
                    pool.server(server).dialer.name
                );
            }
            sleep(LOOK_INTERVAL).await;
        }
        None
    }

    fn hold(&mut self, holds: bool) {
        match (std::mem::replace(&mut self.holds, holds), holds) {
            (false, true) => self.ejections.holds.increase(),
            (true, false) => self.ejections.holds.decrease(),
            _ => {}
        }
    }
}

impl Drop for Attempt {
    fn drop(&mut self) {
        self.hold(false);
        if self.is_claimed {
            self.ejections.release(self.server);
        }
    }
}

/// The `pool`, unless it has ended or this `server` is down.
fn while_up(pool: &Weak<Pool>, server: usize) -> Option<Rc<Pool>> {
    pool.upgrade().filter(|pool| !pool.server(server).dialer.stats.is_down())
}

/// Deletes the `leftovers` of an outage at their stand-ins, which would show them in the next one. One that fails gets a minute.
async fn clear_stand_ins(pool: &Weak<Pool>, leftovers: &[Displaced]) -> Option<()> {
    let mut batches = Vec::from_iter(leftovers.chunks(BATCH_KEYS));
    for _ in 0..LOOKS_PER_WARNING {
        for batch in std::mem::take(&mut batches) {
            let pool = pool.upgrade()?;
            pool.eject();
            let stale =
                batch.iter().filter(|it| !pool.is_same(it.stand_in, pool.resolve(pool.place(&it.key))));
            batches.extend(delete(&pool, stale.map(|it| (it.stand_in, it))).await.err().map(|_| batch));
        }
        if batches.is_empty() {
            return Some(());
        }
        sleep(LOOK_INTERVAL).await;
    }
    tracing::warn!(
        "a server that has stood in for another keeps some of its keys, and may show them in its next outage"
    );
    None
}

/// Deletes `keys`, each at its server. Fails with the cause unless all are gone.
async fn delete<'a>(
    pool: &Rc<Pool>,
    keys: impl Iterator<Item = (usize, &'a Displaced)>,
) -> Result<(), String> {
    let usual = if pool.settings().kind == Kind::Memcached { Dialect::Text } else { Dialect::Resp2 };
    let mut exchanges = [usual, Dialect::Binary].map(|dialect| Exchange::new(Rc::clone(pool), dialect));
    for (server, Displaced { key, is_binary, .. }) in keys {
        send_delete(&mut exchanges[usize::from(*is_binary)], server, key);
    }
    for exchange in &mut exchanges {
        exchange.finish().await;
        let is_gone = |reply: &[u8]| match exchange.dialect() {
            Dialect::Resp2 | Dialect::Resp3 => reply[0] == b':',
            Dialect::Text => {
                ["DELETED", "NOT_FOUND", "HD", "OK", "NF"].iter().any(|it| reply.starts_with(it.as_bytes()))
            }
            Dialect::Binary => [0, Status::NotFound.code()].contains(&status(reply)),
        };
        for number in 0..exchange.len() {
            match exchange.reply(number) {
                Ok(reply) if is_gone(reply) => {}
                Ok(reply) => return Err(shown(reply.trim_ascii_end())),
                Err(failure) => return Err(failure.to_string()),
            }
        }
    }
    Ok(())
}

/// Sends the request that deletes `key` at a `server`.
pub(super) fn send_delete(exchange: &mut Exchange, server: usize, key: &[u8]) {
    let to = &Target::Server(server);
    let (expect, request) = match exchange.dialect() {
        Dialect::Resp2 | Dialect::Resp3 => {
            exchange.command(to, Effect::Writes, &[b"DEL", key]);
            return;
        }
        Dialect::Binary => (Expect::Binary, binary_delete(key)),
        Dialect::Text if is_plain_key(key) => (Expect::Line, [b"delete ", key, b"\r\n"].concat()),
        Dialect::Text => {
            // No line can have stored any other key.
            let Some(word) = meta_key(key) else { return };
            (Expect::Meta, [b"md ", &word[..], b"\r\n"].concat())
        }
    };
    exchange.send(to, expect, Effect::Writes, |out| out.extend(request));
}

/// Waits until the operator has emptied a `server`; `None` if it is down, or the pool has ended.
async fn await_emptiness(pool: &Weak<Pool>, server: usize) -> Option<()> {
    let mut marker = None;
    for look in (0..LOOKS_PER_WARNING).cycle() {
        let pool = while_up(pool, server)?;
        let is_empty = if pool.settings().kind == Kind::Memcached {
            is_empty_memcached(&pool, server, &mut marker).await
        } else {
            is_empty_redis(&pool, server).await
        };
        if is_empty {
            break;
        }
        if look == 0 {
            tracing::warn!(
                "{} answers, but stays ejected: more of its keys were changed than could be remembered, and it has their old \
                 values. Flush the whole pool, as the other servers have stood in for it. It is then readmitted",
                pool.server(server).dialer.name
            );
        }
        drop(pool);
        sleep(LOOK_INTERVAL).await;
    }
    Some(())
}

async fn is_empty_redis(pool: &Rc<Pool>, server: usize) -> bool {
    let mut exchange = Exchange::new(Rc::clone(pool), Dialect::Resp2);
    exchange.command(&Target::Server(server), Effect::Reads, &[b"DBSIZE"]);
    exchange.finish().await;
    exchange.reply(0).is_ok_and(|reply| reply == b":0\r\n")
}

/// A memcached goes on counting the items that are flushed, and a flush may be delayed. So it is given an item, whose key is
/// kept in `marker`, and is empty once that is gone.
async fn is_empty_memcached(pool: &Rc<Pool>, server: usize, marker: &mut Option<String>) -> bool {
    let (to, mut exchange) = (&Target::Server(server), Exchange::new(Rc::clone(pool), Dialect::Text));
    if let Some(key) = marker {
        exchange.send(to, Expect::Values, Effect::Reads, |out| out.extend(format!("get {key}\r\n").bytes()));
        exchange.finish().await;
        return exchange.reply(0).is_ok_and(|reply| reply == b"END\r\n");
    }
    exchange.send(to, Expect::Stats, Effect::Reads, |out| out.extend(b"stats\r\n"));
    exchange.finish().await;
    if exchange.reply(0).is_ok_and(|reply| stat(reply, b"curr_items") == Some(0)) {
        return true;
    }
    // Another proxy must not put the same key back after the flush.
    let key = format!("shoal:awaits-flush:{:016x}", fastrand::u64(..));
    let mut exchange = Exchange::new(Rc::clone(pool), Dialect::Text);
    exchange.send(to, Expect::Stored, Effect::Writes, |out| {
        out.extend(format!("set {key} 0 0 0\r\n\r\n").bytes())
    });
    exchange.finish().await;
    *marker = exchange.reply(0).is_ok_and(|reply| reply == b"STORED\r\n").then_some(key);
    false
}

//! Asks Redis servers for the names of their keys (`state/warm/listing.rs`). memcached has no reliable way to tell them.
//!
//! A server's cursor may take all 64 bits, and so does not fit into a client's. That has the number of a *bookmark* instead.
//! If a bookmark is lost, the walk begins again: keys come twice, as SCAN allows, and none is left out.

use super::{identity, name, warm_pool};
use crate::config::upstream::Kind;
use crate::memory;
use crate::state::State;
use crate::state::warm::Refusal;
use crate::state::warm::listing::{Extent, Listing, Name, Names, Query, SILENT, Source};
use crate::text::error_code::ErrorCode;
use crate::upstream::{Dialect, Effect, Exchange, Pool, Target};
use shoal_protocol::resp::Reply;
use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Maximum COUNT of one SCAN, so that the server's other requests do not wait long.
const MAX_COUNT: usize = 1000;
/// How many random keys each server is asked for. A node keeps only those of its own partitions.
const SAMPLE_KEYS: usize = 32;
/// Maximum number of bookmarks of a database. A running scan has two.
const MAX_BOOKMARKS: usize = 4096;
const NO_ROOM: &str = "OOM upstream: the keys cannot be listed, as there is no memory for their names";

/// How far a walk has come.
#[derive(Clone)]
struct Position {
    /// The servers to visit, the last one first.
    servers: Vec<Target>,
    cursor: Vec<u8>,
}

struct Bookmark {
    number: u32,
    /// The one before, which is kept in case its request has to run again.
    previous: u32,
    /// All servers when the walk began.
    all: Vec<Target>,
    position: Position,
}

/// The positions of the running scans of a database, the latest last.
#[derive(Default)]
pub(in crate::upstream) struct Bookmarks(VecDeque<Bookmark>);

impl Bookmarks {
    /// The position with this `number`, if the servers are still `all`.
    fn resume(&mut self, number: u32, all: &[Target]) -> Option<Position> {
        let found = self.0.iter().rfind(|it| it.number == number && it.all == all)?;
        let (previous, position) = (found.previous, found.position.clone());
        self.0.retain(|it| it.number != previous);
        Some(position)
    }

    fn add(&mut self, previous: u32, all: Vec<Target>, position: Position) -> u32 {
        if self.0.len() == MAX_BOOKMARKS {
            self.0.pop_front();
        }
        let number = fastrand::u32(1..);
        self.0.push_back(Bookmark { number, previous, all, position });
        number
    }
}

/// Carries out a `listing`.
pub(super) async fn list(state: &Arc<State>, listing: &Arc<Listing>) -> Result<Names, &'static str> {
    let pool = warm_pool(state, listing.query.db).ok_or(Refusal::Switching.text())?;
    let mut lister = Lister { state, pool: &pool, listing, names: Names::default() };
    if pool.settings().kind == Kind::Memcached {
        return Ok(lister.names);
    }
    let servers = pool.servers().await.map_err(|_| SILENT)?;
    match listing.query.extent {
        Extent::Sample => lister.sample(&servers).await?,
        Extent::All => lister.walk(&mut Position { servers, cursor: b"0".into() }, usize::MAX).await?,
        Extent::Page { bookmark, count, .. } => {
            let resumed = pool.bookmarks.borrow_mut().resume(bookmark, &servers);
            let mut position =
                resumed.unwrap_or_else(|| Position { servers: servers.clone(), cursor: b"0".into() });
            lister.walk(&mut position, count).await?;
            if !position.servers.is_empty() {
                lister.names.bookmark = pool.bookmarks.borrow_mut().add(bookmark, servers, position);
            }
        }
    }
    Ok(lister.names)
}

struct Lister<'a> {
    state: &'a State,
    pool: &'a Rc<Pool>,
    listing: &'a Arc<Listing>,
    names: Names,
}

impl Lister<'_> {
    /// Goes on from `position` for about `count` keys, or until the request has gone.
    async fn walk(&mut self, position: &mut Position, mut count: usize) -> Result<(), &'static str> {
        let Query { extent, pattern, .. } = &self.listing.query;
        let mut options: Vec<&[u8]> = Vec::new();
        if let Some(pattern) = pattern {
            options.extend([&b"MATCH"[..], pattern]);
        }
        if let Extent::Page { type_name: Some(type_name), .. } = extent {
            options.extend([&b"TYPE"[..], type_name]);
        }
        while let Some(&server) = position.servers.last().filter(|_| count > 0) {
            if Arc::strong_count(self.listing) == 1 {
                return Err(SILENT);
            }
            let step = count.min(MAX_COUNT);
            let digits = step.to_string();
            let request =
                [&[&b"SCAN"[..], &position.cursor, b"COUNT", digits.as_bytes()][..], &options].concat();
            let (cursor, keys) = match self.ask(server, &request, 1).await?.pop() {
                None => (b"0".to_vec(), Vec::new()),
                Some(Reply::Array(both)) => match <[_; 2]>::try_from(both) {
                    Ok([Reply::Bulk(cursor), Reply::Array(keys)]) => (cursor, keys),
                    _ => return Err(SILENT),
                },
                Some(_) => return Err(SILENT),
            };
            // The last page of a server may have been short.
            count = count.saturating_sub(if cursor == b"0" { keys.len() } else { step });
            if cursor == b"0" {
                position.servers.pop();
            }
            position.cursor = cursor;
            self.keep(server, keys)?;
        }
        Ok(())
    }

    async fn sample(&mut self, servers: &[Target]) -> Result<(), &'static str> {
        for &server in servers {
            let keys = self.ask(server, &[b"RANDOMKEY"], SAMPLE_KEYS).await?;
            self.keep(server, keys)?;
        }
        Ok(())
    }

    /// The replies to a `request` that is sent so many `times`; none if the server forbids it.
    async fn ask(&self, server: Target, request: &[&[u8]], times: usize) -> Result<Vec<Reply>, &'static str> {
        let mut exchange = Exchange::new(Rc::clone(self.pool), Dialect::Resp2);
        for _ in 0..times {
            exchange.command(&server, Effect::Reads, request);
        }
        exchange.finish().await;
        self.listing.has_advanced.store(true, Ordering::Relaxed);
        let first = exchange.reply(0).map_err(|_| SILENT)?;
        if ErrorCode::of_reply(first) == Some(ErrorCode::NoPerm) || first.starts_with(b"-ERR unknown command")
        {
            return Ok(Vec::new());
        }
        let reply = |number| exchange.decoded(number).ok().filter(|it| !matches!(it, Reply::Error(_)));
        (0..times).map(|number| reply(number).ok_or(SILENT)).collect()
    }

    /// Keeps those `keys` of a `server` that the query wants, and that a fetch would look for there.
    fn keep(&mut self, server: Target, keys: Vec<Reply>) -> Result<(), &'static str> {
        let (pool, query, names) = (self.pool, &self.listing.query, &mut self.names);
        let id = identity(pool, &server);
        if names.sources.last().is_none_or(|last| last.id != id) {
            names.sources.push(Source { id, name: name(pool, &server) });
        }
        let is_holder = |holder: &Target| pool.is_same(pool.resolve(*holder), pool.resolve(server));
        for key in keys {
            let Reply::Bulk(key) = key else { continue };
            let partition = self.state.keyspace.partition_of(query.db, &key);
            if query.partitions.contains(partition)
                && (pool.settings().kind.is_discovered() || pool.holders(&key).iter().any(is_holder))
            {
                // A list doubles when it grows.
                names.memory.set(names.memory.bytes() + key.len() + 2 * size_of::<Name>());
                names.keys.entry(partition).or_default().push((key.into(), names.sources.len() - 1));
            }
        }
        // The reply may take as much again.
        if memory::has_room(names.memory.bytes()) { Ok(()) } else { Err(NO_ROOM) }
    }
}

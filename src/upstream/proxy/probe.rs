//! Finds out whether the servers are other proxies, which take only commands on keys. Then pub/sub stays at this node, and no
//! unknown command is passed on: twemproxy would close the connection that all clients share.

use crate::state::{State, unix_ms};
use crate::upstream::{Dialect, Effect, Exchange, pool};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// A server that does not answer counts as a whole Redis for this long.
const RETRY_MS: i64 = 1000;

/// Probes a server of database `db`, over a connection of its own.
pub(super) async fn run(state: &Arc<State>, db: usize) {
    let Some(pool) = pool(state, db) else { return };
    let mut exchange = Exchange::new(Rc::clone(&pool), Dialect::Resp2).private(&mut None, Duration::ZERO);
    let server = pool.any_server();
    // The PINGs tell a server that refuses the command from one that fails just now.
    for word in ["PING", "UNSUBSCRIBE", "PING"] {
        exchange.command(&server, Effect::Reads, &[word.as_bytes()]);
        exchange.finish().await;
    }
    let is_well = [0, 2].into_iter().all(|number| matches!(exchange.reply(number), Ok(b"+PONG\r\n")));
    let is_refused =
        exchange.reply(1).map_or_else(|failure| failure.may_have_run, |reply| reply.starts_with(b"-ERR"));
    if is_well && is_refused {
        tracing::warn!("the upstream servers of database {db} lack pub/sub, so messages stay within Shoal");
        state.upstreams.note_limited(&pool.upstream);
    }
    let is_known = is_well || matches!(exchange.reply(1), Ok([b'*', ..]));
    pool.upstream.probed_until_ms.fetch_max(if is_known { i64::MAX } else { unix_ms() + RETRY_MS }, Relaxed);
}

//! Finds out whether the servers are other proxies, which take only commands on keys. Then pub/sub stays at this node, and no
//! unknown command is passed on: twemproxy would close the connection that all clients share.

use crate::state::{State, unix_ms};
use crate::text::error_code::ErrorCode;
use crate::upstream::{Dialect, Effect, Exchange, Expect, Target, pool, write_request};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// A server that does not answer counts as a whole Redis for this long.
const RETRY_MS: i64 = 1000;

/// Finds a server of database `db` that answers, and probes it over a connection of its own.
pub(super) async fn run(state: &Arc<State>, db: usize) {
    let Some(pool) = pool(state, db) else { return };
    let mut shared = Exchange::new(Rc::clone(&pool), Dialect::Resp2);
    shared.send_to_any(Expect::Resp(1), Effect::Reads, |out| write_request(out, &[b"PING"]));
    shared.finish().await;
    if shared.reply(0).is_err() {
        pool.upstream.probed_until_ms.fetch_max(unix_ms() + RETRY_MS, Relaxed);
        return;
    }
    let (mut exchange, server) =
        (shared.private(&mut None, Duration::ZERO), Target::Server(shared.last_server()));
    // The PINGs tell a server that refuses the command from one that fails just now.
    for word in ["PING", "UNSUBSCRIBE", "PING"] {
        exchange.command(&server, Effect::Reads, &[word.as_bytes()]);
        exchange.finish().await;
    }
    let is_well = [0, 2].into_iter().all(|number| matches!(exchange.reply(number), Ok(b"+PONG\r\n")));
    let is_refused = exchange.reply(1).map_or_else(
        |failure| failure.may_have_run,
        |reply| ErrorCode::of_reply(reply) == Some(ErrorCode::Generic),
    );
    if is_well && is_refused {
        tracing::warn!("the upstream servers of database {db} lack pub/sub, so messages stay within Shoal");
        state.upstreams.note_limited(&pool.upstream);
    }
    let is_known = is_well || matches!(exchange.reply(1), Ok([b'*', ..]));
    pool.upstream.probed_until_ms.fetch_max(if is_known { i64::MAX } else { unix_ms() + RETRY_MS }, Relaxed);
}

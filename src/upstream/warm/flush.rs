//! Flushes the servers. That is tried once: a server that refuses or misses it keeps its keys, and is abandoned.
//!
//! In a cluster each node sends its own flush, which may remove what the others have copied since theirs. So a flush ends only
//! when all nodes have heard of it, and copy their keys again.

use super::notices::{Notices, broadcast};
use super::{name, warm_pool};
use crate::config::upstream::Kind;
use crate::state::State;
use crate::state::transaction::Ask;
use crate::state::warm::ALL_SERVERS;
use crate::state::warm::plan::layout;
use crate::state::warm::write_back::Flush;
use crate::text::error_code::ErrorCode;
use crate::upstream::{Dialect, Effect, Exchange, Expect};
use std::rc::Rc;
use std::sync::Arc;

/// Carries out a `flush`; returns the servers at which it has failed.
pub(super) async fn flush(state: &Arc<State>, flush: &Flush, notices: &Notices) -> Vec<String> {
    let failed_at = send(state, flush).await;
    if !state.cluster.is_on() || !state.warm.plans.of(flush.db).copies {
        return failed_at;
    }
    let news = Ask::Flushed { db: flush.db, node: state.cluster.me(), has_failed: !failed_at.is_empty() };
    if broadcast(notices, news).await { failed_at } else { vec![ALL_SERVERS.into()] }
}

async fn send(state: &Arc<State>, flush: &Flush) -> Vec<String> {
    // If the list has changed since the command, the new servers must not be flushed.
    let pool = warm_pool(state, flush.db).filter(|pool| layout(pool.settings()) == flush.layout);
    let Some(pool) = pool else { return vec![ALL_SERVERS.into()] };
    let Ok(mut targets) = pool.servers().await else { return vec![ALL_SERVERS.into()] };
    // ASYNC goes first, as freeing millions of keys would outlast the timeout. Redis before 4.0 refuses it.
    let mut failed = Vec::new();
    for request in [&[&b"FLUSHDB"[..], b"ASYNC"][..], &[b"FLUSHDB"]] {
        let is_memcached = pool.settings().kind == Kind::Memcached;
        let mut exchange =
            Exchange::new(Rc::clone(&pool), if is_memcached { Dialect::Text } else { Dialect::Resp2 });
        for target in &targets {
            if is_memcached {
                exchange.send(target, Expect::Line, Effect::Writes, |out| out.extend(b"flush_all\r\n"));
            } else {
                exchange.command(target, Effect::Writes, request);
            }
        }
        exchange.finish().await;
        for (at, target) in std::mem::take(&mut targets).into_iter().enumerate() {
            match exchange.reply(at) {
                Ok(b"OK\r\n" | b"+OK\r\n") => {}
                Ok(reply) if request.len() > 1 && ErrorCode::of_reply(reply) == Some(ErrorCode::Generic) => {
                    targets.push(target)
                }
                _ => failed.push(name(&pool, &target)),
            }
        }
    }
    failed
}

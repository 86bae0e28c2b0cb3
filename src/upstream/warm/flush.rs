//! Flushes the servers, and makes up for a flush that a Redis has missed.

use super::redis::{ask, texts};
use super::{edit_notes, name, warm_pool};
use crate::config::upstream::Kind;
use crate::state::warm::ALL_SERVERS;
use crate::state::warm::notes::Flushing;
use crate::state::{State, unix_ms};
use crate::upstream::{Dialect, Effect, Exchange, Expect};
use shoal_protocol::resp::Reply;
use std::rc::Rc;
use std::sync::Arc;

/// Flushes the servers of database `db`; returns those that have not confirmed it.
pub(super) async fn flush(state: &Arc<State>, db: usize) -> Vec<String> {
    let Some(pool) = warm_pool(state, db) else { return vec![ALL_SERVERS.into()] };
    let Ok(targets) = pool.servers().await else { return vec![ALL_SERVERS.into()] };
    let is_memcached = pool.settings().kind == Kind::Memcached;
    let mut exchange =
        Exchange::new(Rc::clone(&pool), if is_memcached { Dialect::Text } else { Dialect::Resp2 });
    for target in &targets {
        if is_memcached {
            exchange.send(target, Expect::Line, Effect::Writes, |out| out.extend(b"flush_all\r\n"));
        } else {
            exchange.command(target, Effect::Writes, &[b"FLUSHDB"]);
        }
    }
    exchange.finish().await;
    let failed = (0..targets.len()).filter(|at| !matches!(exchange.reply(*at), Ok(b"OK\r\n" | b"+OK\r\n")));
    failed.map(|at| name(&pool, &targets[at])).collect()
}

/// Makes a debt of each key at the servers whose partition has a failed flush of database `db`. Another flush would also
/// remove what other nodes have copied since. `None` if this must be tried again.
pub(super) async fn sweep(state: &Arc<State>, db: usize) -> Option<()> {
    let (plan, pool) = (state.warm.plans.of(db), warm_pool(state, db)?);
    for number in 0..=u8::MAX {
        edit_notes(state, number, db, |notes, _| {
            if matches!(notes.flush, Some(Flushing::Failed)) {
                notes.flush = Some(Flushing::Sweeping);
            }
        })
        .await;
    }
    let mut exchange = Exchange::new(Rc::clone(&pool), Dialect::Resp2);
    let mut missed = Vec::new();
    for target in pool.servers().await.ok()? {
        let mut cursor = b"0".to_vec();
        loop {
            let [reply] = ask(&mut exchange, &target, [&[b"SCAN", &cursor, b"COUNT", b"1000"]]).await.ok()?;
            let Reply::Array(parts) = reply else { return None };
            let [Reply::Bulk(next), keys] = &*parts else { return None };
            (state.warm.plans.of(db) == plan).then_some(())?;
            for key in texts(keys)? {
                let number = state.keyspace.partition_of(db, key);
                let is_noted = edit_notes(state, number, db, |notes, tell| {
                    if matches!(notes.flush, Some(Flushing::Sweeping)) {
                        notes.owe_copy(key, tell);
                    }
                });
                if !is_noted.await && !missed.contains(&number) {
                    missed.push(number);
                }
            }
            cursor = next.to_vec();
            if cursor == b"0" {
                break;
            }
        }
    }
    for number in (0..=u8::MAX).filter(|number| !missed.contains(number)) {
        edit_notes(state, number, db, |notes, tell| notes.conclude_sweep(unix_ms(), tell)).await;
    }
    Some(())
}

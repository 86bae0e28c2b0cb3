//! Asks the servers to describe themselves (`state/upstream/description.rs`).

use crate::config::upstream::Kind;
use crate::state::State;
use crate::state::upstream::description::{Description, Fields, Subject};
use crate::upstream::discovery::{items, text};
use crate::upstream::{Dialect, Effect, Exchange, Pool, Target, pool};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// How long servers are waited for that have been asked before. Monitoring must work while they hang.
const PATIENCE: Duration = Duration::from_millis(250);
/// The field in which an answer has the name of its server.
const SERVER: &str = "shoal server";

/// Brings what is known of the servers of database `db` on this `subject` up to date.
pub(super) async fn run(state: &Arc<State>, db: usize, subject: Subject) {
    let Some(pool) = pool(state, db) else { return };
    let answers = if pool.settings().kind == Kind::Memcached {
        let policy = |name: &str| (name.into(), "allkeys-lru".into());
        vec![["maxmemory_policy", "maxmemory-policy"].into_iter().map(policy).collect()]
    } else if state.upstreams.is_proxied_to_redis(db)
        && pool.upstream.probed_until_ms.load(Relaxed) == i64::MAX
    {
        ask(&pool, subject).await
    } else {
        // Another proxy would close the connection that all clients share.
        Vec::new()
    };
    pool.upstream.note_description(subject, Description(answers));
}

async fn ask(pool: &Rc<Pool>, subject: Subject) -> Vec<Fields> {
    let last = pool.upstream.description(subject);
    let until = Instant::now() + if last.is_none() { pool.settings().timeout } else { PATIENCE };
    let last = last.as_ref().map_or(&[][..], |last| &last.0);
    if let Some(slots) = &pool.slots
        && slots.first_map(pool, until).await.is_err()
    {
        return last.to_vec();
    }
    // One exchange for each, so that a silent server does not cost the answers of the others.
    let send = |server| {
        let mut exchange = Exchange::new(Rc::clone(pool), Dialect::Resp2);
        let words: &[&[u8]] = if subject == Subject::Info { &[b"INFO"] } else { &[b"CONFIG", b"GET", b"*"] };
        exchange.command(&Target::Server(server), Effect::Reads, words);
        (pool.server(server).dialer.name.to_string(), exchange)
    };
    let mut answers = Vec::new();
    for (name, mut exchange) in Vec::from_iter(pool.primaries().into_iter().map(send)) {
        let has_answered = timeout_at(until, exchange.finish()).await.is_ok();
        let mut own = if has_answered { fields(&exchange, subject) } else { Fields::new() };
        if own.is_empty() {
            // Without its last answer, the sums would jump.
            answers.extend(last.iter().find(|fields| fields.get(&SERVER.into()) == Some(&name)).cloned());
        } else {
            own.insert(SERVER.into(), name);
            answers.push(own);
        }
    }
    answers
}

fn fields(exchange: &Exchange, subject: Subject) -> Fields {
    let own = |(name, value): (&str, &str)| (name.into(), value.into());
    if subject == Subject::Info {
        let field = |(name, value): (&str, &str)| match value.split_once(',') {
            Some((module, rest)) if name == "module" => (format!("module:{module}"), rest.into()),
            _ => own((name, value)),
        };
        return exchange.info(0).fields().map(field).collect();
    }
    let Ok(reply) = exchange.decoded(0) else { return Fields::new() };
    let pairs = items(&reply).as_chunks::<2>().0.iter().filter_map(|pair| text(&pair[0]).zip(text(&pair[1])));
    // The others include the servers' passwords.
    pairs.filter(|(name, _)| crate::config::table::concerns_data(name)).map(own).collect()
}

//! The JSON API of the dashboard. Each route shows or does what one command would, and needs the right to it.

mod actions;
mod browser;
mod clients;
mod cluster;
mod keys;
mod nodes;
mod past;

use super::session::{Failure, Session, text};
use axum::extract::Query;
use axum::extract::rejection::QueryRejection;
use axum::routing::{get, post};
use axum::{Extension, Json, Router};
use serde_json::{Value, json};
use std::fmt::Write;

/// Longer keys and arguments are cut off.
const MAX_SHOWN_BYTES: usize = 256;

type Answer = Result<Json<Value>, Failure>;
type Parameters<T> = Result<Query<T>, QueryRejection>;

pub(super) fn routes() -> Router {
    Router::new()
        .route("/api/session", get(session))
        .route("/api/cluster", get(cluster::show))
        .route("/api/nodes", get(nodes::statistics))
        .route("/api/history", get(past::points))
        .route("/api/events", get(past::events))
        .route("/api/regions", get(cluster::regions))
        .route("/api/clients", get(clients::list))
        .route("/api/keys", get(browser::find))
        .route("/api/key", get(browser::show))
        .route("/api/slowlog", get(nodes::slow_commands))
        .route("/api/locks", get(keys::locks))
        .route("/api/bigkeys", get(keys::biggest))
        .route("/api/hotkeys", get(keys::hottest).post(actions::sample_hot_keys))
        .route("/api/drain", post(actions::drain))
        .route("/api/forget", post(actions::forget))
        .route("/api/rebalance", post(actions::rebalance))
        .route("/api/save", post(actions::save))
        .route("/api/flush", post(actions::flush))
}

/// GET /api/session: the user, and which routes it may use. The page asks for no others, which would fill ACL LOG.
async fn session(Extension(session): Extension<Session>) -> Json<Value> {
    let may = |command: &[&str]| session.may(0, command);
    let may_on_each = |command: &[&str]| session.may_on_each(command);
    let databases = |command: &[&str]| -> Vec<usize> {
        (0..session.state().keyspace.databases()).filter(|db| session.may(*db, command)).collect()
    };
    let caches = session.state().caches.all();
    let names = caches.iter().map(|cache| cache.name.as_str());
    let is_listed = may(&["INFO"]) || may(&["CACHE", "LIST"]);
    let listed = caches.iter().filter(|cache| is_listed || may(&["CACHE", "INFO", &cache.name]));
    Json(json!({
        "user": text(&session.user().name),
        "logged_in": session.has_logged_in,
        "caches": listed.map(|cache| json!({ "name": cache.name, "db": cache.db })).collect::<Value>(),
        "may": {
            "cluster": may(&["CLUSTER", "STATUS"]),
            "nodes": may_on_each(&["INFO"]),
            "history": may_on_each(&["INFO"]),
            "events": may_on_each(&["INFO"]) || may(&["CLUSTER", "STATUS"]),
            "regions": may(&cluster::LIST_REGIONS),
            "clients": may_on_each(&["CLIENT", "LIST"]),
            "keys": databases(&browser::BY_PATTERN),
            "tags": databases(&browser::BY_TAG),
            "slowlog": may_on_each(&["SLOWLOG", "GET"]),
            "locks": may_on_each(&["ITEM.LOCKS"]),
            "bigkeys": may(&["BIGKEYS", "0"]),
            "hotkeys": may(&["HOTKEYS", "GET"]),
            "sample": may(&actions::SAMPLE_HOT_KEYS),
            "drain": may(&["CLUSTER", "DRAIN", ""]),
            "forget": may(&["CLUSTER", "FORGET", ""]),
            "rebalance": may(&["CLUSTER", "REBALANCE"]),
            "save": may(&["BGSAVE"]),
            "flush": names.filter(|name| may(&["CACHE", "FLUSH", name])).collect::<Vec<_>>(),
        },
    }))
}

/// A key or an argument as text. Bytes that are not UTF-8, control characters and backslashes are escaped.
fn shown(bytes: &[u8]) -> String {
    shown_up_to(MAX_SHOWN_BYTES, bytes)
}

fn shown_up_to(limit: usize, bytes: &[u8]) -> String {
    let mut shown = String::new();
    for chunk in bytes[..bytes.len().min(limit)].utf8_chunks() {
        for letter in chunk.valid().chars() {
            if letter.is_control() || letter == '\\' {
                shown.extend(letter.escape_default());
            } else {
                shown.push(letter);
            }
        }
        chunk.invalid().iter().for_each(|byte| _ = write!(shown, "\\x{byte:02x}"));
    }
    if bytes.len() > limit {
        shown.push('…');
    }
    shown
}

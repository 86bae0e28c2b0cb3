//! The JSON API of the dashboard. Each route shows or does what one command would, and needs the right to it.

mod actions;
mod cluster;
mod keys;
mod nodes;

use super::session::{Failure, Session, text};
use axum::routing::{get, post};
use axum::{Extension, Json, Router};
use serde_json::{Value, json};
use std::fmt::Write;

/// Longer keys and arguments are cut off.
const MAX_SHOWN_BYTES: usize = 256;

type Answer = Result<Json<Value>, Failure>;

pub(super) fn routes() -> Router {
    Router::new()
        .route("/api/session", get(session))
        .route("/api/cluster", get(cluster::show))
        .route("/api/nodes", get(nodes::statistics))
        .route("/api/slowlog", get(nodes::slow_commands))
        .route("/api/locks", get(keys::locks))
        .route("/api/bigkeys", get(keys::biggest))
        .route("/api/hotkeys", get(keys::hottest).post(actions::sample_hot_keys))
        .route("/api/drain", post(actions::drain))
        .route("/api/rebalance", post(actions::rebalance))
        .route("/api/save", post(actions::save))
        .route("/api/flush", post(actions::flush))
}

/// GET /api/session: the user, and which routes it may use. The page asks for no others, which would fill ACL LOG.
async fn session(Extension(session): Extension<Session>) -> Json<Value> {
    let may = |command: &[&str]| session.may(0, command);
    let may_on_each = |command: &[&str]| may(command) && may(&[&["CLUSTER", "EACH"], command].concat());
    let caches = session.state().caches.all();
    let names = caches.iter().map(|cache| cache.name.as_str());
    Json(json!({
        "user": text(&session.user().name),
        "logged_in": session.has_logged_in,
        "may": {
            "cluster": may(&["CLUSTER", "STATUS"]),
            "nodes": may_on_each(&["INFO"]),
            "slowlog": may_on_each(&["SLOWLOG", "GET"]),
            "locks": may_on_each(&["ITEM.LOCKS"]),
            "bigkeys": may(&["BIGKEYS", "0"]),
            "hotkeys": may(&["HOTKEYS", "GET"]),
            "sample": may(&actions::SAMPLE_HOT_KEYS),
            "drain": may(&["CLUSTER", "DRAIN", ""]),
            "rebalance": may(&["CLUSTER", "REBALANCE"]),
            "save": may(&["BGSAVE"]),
            "flush": names.filter(|name| may(&["CACHE", "FLUSH", name])).collect::<Vec<_>>(),
        },
    }))
}

/// A key or an argument as text. Bytes that are not UTF-8, control characters and backslashes are escaped.
fn shown(bytes: &[u8]) -> String {
    let mut shown = String::new();
    for chunk in bytes[..bytes.len().min(MAX_SHOWN_BYTES)].utf8_chunks() {
        for letter in chunk.valid().chars() {
            if letter.is_control() || letter == '\\' {
                shown.extend(letter.escape_default());
            } else {
                shown.push(letter);
            }
        }
        chunk.invalid().iter().for_each(|byte| _ = write!(shown, "\\x{byte:02x}"));
    }
    if bytes.len() > MAX_SHOWN_BYTES {
        shown.push('…');
    }
    shown
}

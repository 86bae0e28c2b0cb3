//! What an administrator can do from the dashboard. Every action needs a JSON body, which no form of another page can send.

use super::Answer;
use crate::admin::session::{Failure, Session, bytes, text};
use axum::extract::rejection::{JsonRejection, QueryRejection};
use axum::http::StatusCode;
use axum::{Extension, Json};
use serde::Deserialize;
use serde_json::json;

/// Samples the keys of all nodes for ten seconds.
pub(super) const SAMPLE_HOT_KEYS: [&str; 10] =
    ["HOTKEYS", "START", "METRICS", "2", "CPU", "NET", "COUNT", "10", "DURATION", "10"];

type Body<T> = Result<Json<T>, JsonRejection>;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Drain {
    /// Its identifier, or `host:port`.
    node: String,
    #[serde(default)]
    cancel: bool,
    #[serde(default)]
    dry_run: bool,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Forget {
    node: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Rebalance {
    #[serde(default)]
    dry_run: bool,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Flush {
    cache: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Empty {}

/// POST /api/drain
pub(super) async fn drain(Extension(session): Extension<Session>, body: Body<Drain>) -> Answer {
    let Json(Drain { node, cancel, dry_run }) = body?;
    if cancel && dry_run {
        return Err(Failure::new(StatusCode::BAD_REQUEST, "cancel and dry_run exclude each other"));
    }
    let mut command = vec!["CLUSTER", "DRAIN", &node];
    command.extend(cancel.then_some("CANCEL"));
    command.extend(dry_run.then_some("DRYRUN"));
    act(&session, &command).await
}

/// POST /api/forget. It has no FORCE: giving up data is left to the command.
pub(super) async fn forget(Extension(session): Extension<Session>, body: Body<Forget>) -> Answer {
    let Json(Forget { node }) = body?;
    act(&session, &["CLUSTER", "FORGET", &node]).await
}

/// POST /api/rebalance
pub(super) async fn rebalance(Extension(session): Extension<Session>, body: Body<Rebalance>) -> Answer {
    let mut command = vec!["CLUSTER", "REBALANCE"];
    command.extend(body?.dry_run.then_some("DRYRUN"));
    act(&session, &command).await
}

/// POST /api/save
pub(super) async fn save(Extension(session): Extension<Session>, body: Body<Empty>) -> Answer {
    let Json(Empty {}) = body?;
    act(&session, &["BGSAVE"]).await
}

/// POST /api/flush
pub(super) async fn flush(Extension(session): Extension<Session>, body: Body<Flush>) -> Answer {
    let Json(Flush { cache }) = body?;
    act(&session, &["CACHE", "FLUSH", &cache]).await
}

/// POST /api/hotkeys
pub(super) async fn sample_hot_keys(Extension(session): Extension<Session>, body: Body<Empty>) -> Answer {
    let Json(Empty {}) = body?;
    act(&session, &SAMPLE_HOT_KEYS).await
}

async fn act(session: &Session, command: &[&str]) -> Answer {
    session.require_known_users()?;
    let reply = session.run(command).await?;
    Ok(Json(json!({ "reply": text(bytes(&reply)) })))
}

impl From<JsonRejection> for Failure {
    fn from(rejection: JsonRejection) -> Failure {
        Failure::new(rejection.status(), rejection.body_text())
    }
}

impl From<QueryRejection> for Failure {
    fn from(rejection: QueryRejection) -> Failure {
        Failure::new(rejection.status(), rejection.body_text())
    }
}

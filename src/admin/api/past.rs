//! What the node has recorded: the figures of the last hour, and the events.

use super::{Answer, Parameters};
use crate::admin::history::{History, Point, Topic};
use crate::admin::session::{Failure, Session};
use crate::state::cluster::activity::Cause;
use crate::state::unix_ms;
use axum::extract::Query;
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::sync::Arc;

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Since {
    since_ms: i64,
}

/// GET /api/history?since_ms=0: the points after that time, and what refuses writes now.
pub(super) async fn points(
    Extension(session): Extension<Session>,
    Extension(history): Extension<Arc<History>>,
    since: Parameters<Since>,
) -> Result<Response, Failure> {
    /// An hour of points would take megabytes as a tree of JSON values, which count against `maxmemory`.
    #[derive(Serialize)]
    struct Points<'a> {
        now_ms: i64,
        points: Vec<&'a Point>,
        refusals: Vec<&'a Cause>,
    }
    let Query(Since { since_ms }) = since?;
    session.require(&["INFO"])?;
    session.require(&["CLUSTER", "EACH", "INFO"])?;
    let past = history.lock();
    let points = past.points.iter().filter(|point| point.time_ms > since_ms).collect();
    Ok(Json(Points { now_ms: unix_ms(), points, refusals: past.refusals.keys().collect() }).into_response())
}

/// GET /api/events: those that the user may see, the latest first.
pub(super) async fn events(
    Extension(session): Extension<Session>,
    Extension(history): Extension<Arc<History>>,
) -> Answer {
    const STATUS: [&str; 2] = ["CLUSTER", "STATUS"];
    let (sees_cluster, sees_figures) = (session.may(0, &STATUS), session.may_on_each(&["INFO"]));
    if !sees_figures {
        session.require(&STATUS)?;
    }
    let past = history.lock();
    let visible = past.events.iter().rev().filter(|event| match event.topic {
        Topic::Cluster => sees_cluster,
        Topic::Figures => sees_figures,
    });
    Ok(Json(json!({ "events": visible.collect::<Vec<_>>() })))
}

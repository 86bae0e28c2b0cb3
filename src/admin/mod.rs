//! `admin-port`: health checks, metrics, a JSON API and the dashboard, over HTTP.
//!
//! One thread serves it, which takes no partition's lock: so health checks answer whatever the workers do, and no worker
//! waits for an HTTP client. What needs the keys or other nodes is a command, which a worker runs with the rights of
//! the request's user (`session.rs`).
//!
//! Invariant: every route but `/health/*` lies behind [`access::admit`], and needs the right to a command.

mod access;
mod api;
mod history;
mod info;
mod members;
mod metrics;
mod page;
mod serve;
mod session;

pub(crate) use serve::MAX_CONNECTIONS;

use crate::cache::host::Host;
use crate::command::cluster::safety;
use crate::server::listeners::Listeners;
use crate::worker::tasks::erased;
use axum::extract::{DefaultBodyLimit, State};
use axum::http::{HeaderName, HeaderValue, StatusCode};
use axum::middleware::{from_fn_with_state, map_response};
use axum::response::Response;
use axum::routing::get;
use axum::{Extension, Router};
use history::History;
use std::fmt::Display;
use std::io;
use std::sync::Arc;

const METRICS_PATH: &str = "/metrics";
/// The largest body of a request.
const MAX_BODY_BYTES: usize = 4 * 1024;

/// The headers of every response. The page loads nothing from elsewhere and makes no markup from text; no other page
/// may embed it or its data.
const HEADERS: [(&str, &str); 6] = [
    (
        "content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
         base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'",
    ),
    ("x-content-type-options", "nosniff"),
    ("x-frame-options", "DENY"),
    ("cross-origin-resource-policy", "same-origin"),
    ("referrer-policy", "same-origin"),
    ("cache-control", "no-store"),
];

/// Returns the work of the thread that serves the port, whenever it is open, until the node stops.
pub(crate) fn prepare(host: Arc<Host>, listeners: Arc<Listeners>) -> io::Result<impl FnOnce() + Send> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    Ok(move || {
        runtime.block_on(erased(async {
            let history = Arc::default();
            tokio::select! {
                () = host.state.stopped() => {}
                () = serve::run(&host.state, &listeners, || router(&host, &history), history::record(&host.state, &history)) => {}
            }
        }));
    })
}

fn router(host: &Arc<Host>, history: &Arc<History>) -> Router {
    let guarded = Router::new()
        .route(METRICS_PATH, get(metrics::scrape))
        .merge(api::routes().layer(Extension(Arc::clone(history))))
        .merge(page::routes())
        .fallback(|| async { session::Failure::new(StatusCode::NOT_FOUND, "there is no such page") })
        .layer(DefaultBodyLimit::max(MAX_BODY_BYTES))
        .layer(from_fn_with_state(Arc::clone(host), access::admit));
    Router::new()
        .route("/health/live", get(|| async { "live\n" }))
        .route("/health/ready", get(ready))
        .route("/health/safe", get(safe))
        .with_state(Arc::clone(host))
        .merge(guarded)
        .layer(map_response(with_headers))
}

/// GET /health/ready
async fn ready(State(host): State<Arc<Host>>) -> (StatusCode, String) {
    verdict("ready", host.state.readiness())
}

/// GET /health/safe
async fn safe(State(host): State<Arc<Host>>) -> (StatusCode, String) {
    verdict("safe", safety::check(&host.state))
}

fn verdict(good: &str, outcome: Result<(), impl Display>) -> (StatusCode, String) {
    match outcome {
        Ok(()) => (StatusCode::OK, format!("{good}\n")),
        Err(why) => (StatusCode::SERVICE_UNAVAILABLE, format!("{why}\n")),
    }
}

async fn with_headers(mut response: Response) -> Response {
    for (name, value) in HEADERS {
        response.headers_mut().insert(HeaderName::from_static(name), HeaderValue::from_static(value));
    }
    response
}

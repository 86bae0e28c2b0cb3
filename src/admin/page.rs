//! The files of the dashboard, which are part of the binary. They name each other and the API by relative paths, so a
//! reverse proxy may serve them under any prefix.

use super::session::{Failure, Session};
use axum::http::header;
use axum::response::Redirect;
use axum::routing::get;
use axum::{Extension, Router};

const SCRIPT: &str = "text/javascript; charset=utf-8";
const STYLE: &str = "text/css; charset=utf-8";

/// The path, type and contents of each file.
const FILES: &[(&str, &str, &str)] = &[
    ("/", "text/html; charset=utf-8", include_str!("page/index.html")),
    ("/icon.svg", "image/svg+xml", include_str!("page/icon.svg")),
    ("/style.css", STYLE, include_str!("page/style.css")),
    ("/main.js", SCRIPT, include_str!("page/main.js")),
    ("/api.js", SCRIPT, include_str!("page/api.js")),
    ("/browser.js", SCRIPT, include_str!("page/browser.js")),
    ("/charts.js", SCRIPT, include_str!("page/charts.js")),
    ("/clients.js", SCRIPT, include_str!("page/clients.js")),
    ("/cluster.js", SCRIPT, include_str!("page/cluster.js")),
    ("/dom.js", SCRIPT, include_str!("page/dom.js")),
    ("/history.js", SCRIPT, include_str!("page/history.js")),
    ("/keys.js", SCRIPT, include_str!("page/keys.js")),
    ("/replication.js", SCRIPT, include_str!("page/replication.js")),
    ("/stats.js", SCRIPT, include_str!("page/stats.js")),
    ("/verdicts.js", SCRIPT, include_str!("page/verdicts.js")),
    ("/uplot/uPlot.iife.min.js", SCRIPT, include_str!("page/uplot/uPlot.iife.min.js")),
    ("/uplot/uPlot.min.css", STYLE, include_str!("page/uplot/uPlot.min.css")),
    ("/uplot/LICENSE", "text/plain; charset=utf-8", include_str!("page/uplot/LICENSE")),
];

pub(super) fn routes() -> Router {
    FILES.iter().fold(Router::new().route("/login", get(login)), |router, &(path, kind, contents)| {
        router.route(path, get(move || async move { ([(header::CONTENT_TYPE, kind)], contents) }))
    })
}

/// GET /login: makes the browser ask for a password, also if the default user needs none.
async fn login(Extension(session): Extension<Session>) -> Result<Redirect, Failure> {
    if session.has_logged_in { Ok(Redirect::to("./")) } else { Err(Failure::needs_login()) }
}

//! Who is admitted to everything but the health checks.
//!
//! The rules of the RESP port apply: protected mode, TLS, and the users' passwords, by HTTP Basic authentication. A
//! browser also sends requests for any page that it shows, with the password that it has stored, so the `Host` must be
//! a name of this node, and the request must come from this node's own page.
//!
//! Many programs fetch a URL that a stranger gives them, and could not be made to speak RESP. So a user without a
//! password gets only the metrics, unless `admin-without-password` allows more.

use super::METRICS_PATH;
use super::serve::Peer;
use super::session::{Failure, Session};
use crate::cache::host::Host;
use crate::config::id;
use crate::server::listen::is_protected_from;
use crate::state::cluster::users::PATIENCE;
use crate::state::{State, acl};
use crate::text::glob::glob_match;
use axum::Extension;
use axum::extract::{self, Request};
use axum::http::uri::Authority;
use axum::http::{HeaderMap, Method, StatusCode, header};
use axum::middleware::Next;
use axum::response::Response;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// How long a request may take, from its head to its response. Commands wait ten seconds for a node that serves.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);

/// Passes a request on with its [`Session`], or refuses it.
pub(super) async fn admit(
    extract::State(host): extract::State<Arc<Host>>,
    Extension(peer): Extension<Peer>,
    mut request: Request,
    next: Next,
) -> Result<Response, Failure> {
    // The wait is timed by a worker, and this port must answer even if those hang.
    let _ = tokio::time::timeout(PATIENCE, host.state.await_users()).await;
    check_connection(&host.state, &peer)?;
    check_host(&host.state, request.headers())?;
    check_origin(&host.state, &request)?;
    let session = log_in(Session::anonymous(host, &peer), &peer, request.headers())?;
    check_proof(&session, request.uri().path())?;
    peer.is_known.store(true, Ordering::Relaxed);
    request.extensions_mut().insert(session);
    let response = tokio::time::timeout(REQUEST_TIMEOUT, next.run(request)).await;
    response.map_err(|_| Failure::unavailable("no answer within 15 seconds; an action may still take effect"))
}

/// Refuses all but the metrics to a session that has shown neither a password nor a certificate.
fn check_proof(session: &Session, path: &str) -> Result<(), Failure> {
    let is_open = session.state().config.choice(id::ADMIN_WITHOUT_PASSWORD) == "all";
    if session.has_proof || is_open || path == METRICS_PATH {
        return Ok(());
    }
    Err(Failure::new(
        StatusCode::UNAUTHORIZED,
        "without a password, this port serves only /health and /metrics: set requirepass and log in, or set \
         admin-without-password all",
    ))
}

fn check_connection(state: &State, peer: &Peer) -> Result<(), Failure> {
    if is_protected_from(state, peer.address) {
        return Err(Failure::forbidden(
            "protected mode: only connections from this machine are accepted while the default user has no password",
        ));
    }
    if peer.avoids_tls && state.config.int(id::PORT) == 0 {
        return Err(Failure::forbidden("this node serves only over TLS: use https"));
    }
    Ok(())
}

/// Refuses a name that somebody else may have made point to this node (DNS rebinding).
fn check_host(state: &State, headers: &HeaderMap) -> Result<(), Failure> {
    // Browsers always send the header.
    let Some(host) = headers.get(header::HOST) else { return Ok(()) };
    let authority = Authority::try_from(host.as_bytes()).ok().filter(|host| !host.as_str().contains('@'));
    let authority =
        authority.ok_or_else(|| Failure::new(StatusCode::BAD_REQUEST, "the Host header is invalid"))?;
    let name = authority.host().trim_end_matches('.');
    let is_announced =
        |directive| name.eq_ignore_ascii_case(&state.config.text(directive)) && !name.is_empty();
    let is_own = name.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
        || name.eq_ignore_ascii_case("localhost")
        || [id::CLUSTER_ANNOUNCE_IP, id::CLUSTER_ANNOUNCE_HOSTNAME].into_iter().any(is_announced)
        || is_listed(state, name);
    if is_own {
        return Ok(());
    }
    Err(Failure::forbidden(format!(
        "the host name {name} is not in admin-hosts: add it, or use an IP address"
    )))
}

fn is_listed(state: &State, name: &str) -> bool {
    let patterns = state.config.text(id::ADMIN_HOSTS);
    let mut hosts = patterns.split_ascii_whitespace().filter_map(|pattern| pattern.split(':').next());
    hosts.any(|pattern| glob_match(pattern.as_bytes(), name.as_bytes(), true))
}

/// Refuses what a page of another origin makes a browser send, except for following a link to the dashboard.
///
/// Browsers that do not tell the origin cannot act either: actions need a JSON body, which another page may send only
/// after a CORS preflight, and none is ever granted.
fn check_origin(state: &State, request: &Request) -> Result<(), Failure> {
    let header = |name: &str| request.headers().get(name).map(|value| value.to_str().unwrap_or_default());
    let is_own = match (header("sec-fetch-site"), header("origin")) {
        (Some("same-origin" | "none"), _) | (None, None) => true,
        (Some(_), _) => {
            let is_link = header("sec-fetch-dest") == Some("document") && request.method() == Method::GET;
            is_link && request.uri().path() == "/"
        }
        // A reverse proxy may have replaced the host by this node's address.
        (None, Some(origin)) => origin.split_once("://").is_some_and(|(_, origin)| {
            header("host").is_some_and(|host| host.eq_ignore_ascii_case(origin)) || is_proxy(state, origin)
        }),
    };
    if is_own { Ok(()) } else { Err(Failure::forbidden("pages of other origins may not use this port")) }
}

/// Whether `admin-hosts` has the host of `origin` by its full name. Patterns do not count: they may cover other sites.
fn is_proxy(state: &State, origin: &str) -> bool {
    state.config.text(id::ADMIN_HOSTS).split_ascii_whitespace().any(|name| name.eq_ignore_ascii_case(origin))
}

/// Logs in by the `Authorization` header, or else by the certificate. Other schemes than Basic are meant for a proxy in
/// front of the node.
fn log_in(session: Session, peer: &Peer, headers: &HeaderMap) -> Result<Session, Failure> {
    let value = headers.get(header::AUTHORIZATION).and_then(|value| value.to_str().ok()?.split_once(' '));
    let Some((_, encoded)) = value.filter(|(scheme, _)| scheme.eq_ignore_ascii_case("basic")) else {
        return session.without_password(&peer.names);
    };
    let credentials = STANDARD.decode(encoded.trim()).map_err(|_| Failure::needs_login())?;
    let colon = memchr::memchr(b':', &credentials).ok_or_else(Failure::needs_login)?;
    let name = if colon == 0 { acl::DEFAULT } else { &credentials[..colon] };
    session.log_in(name, &credentials[colon + 1..])
}

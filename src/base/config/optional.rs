//! The cargo features that a build may lack, and the directives that need them, another system, or a protection that every
//! build lacks.

use super::table::Id;
use super::value::Value;
use super::{id, parse_given};
use crate::os;

/// The reasons for a refusal.
pub const NO_LUA: &str = "this node was built without the cargo feature 'lua'";
pub const NO_TLS: &str = "this node was built without the cargo feature 'tls'";
pub(super) const NO_COMPRESSION: &str = "this node was built without the cargo feature 'compression'";
pub(super) const NO_ADMIN: &str = "this node was built without the cargo feature 'admin'";

pub const HAS_LUA: bool = cfg!(feature = "lua");
pub const HAS_TLS: bool = cfg!(feature = "tls");
pub(super) const HAS_COMPRESSION: bool = cfg!(feature = "compression");
const HAS_ADMIN: bool = cfg!(feature = "admin");

/// Directives without effect that would protect something, and why they must keep their defaults.
const UNENFORCED: [(Id, &str); 2] = [
    (Id::of("socket-mark-id"), "Shoal marks no packets: have the firewall match its ports or its user"),
    (
        Id::of("cluster-replica-no-failover"),
        "any node with a copy may be promoted: use a witness or a standby site instead",
    ),
];

/// The size of a link's queue, at which senders wait. That meets any higher `cluster-link-sendbuf-limit`.
pub const LINK_QUEUE_BYTES: usize = 4 << 20;
const BELOW_LINK_QUEUE: &str =
    "a link between nodes queues 4mb before its senders wait: set at least that, or 0";

/// Whether [`check`] has given this `reason`, to which a list of the valid values would add nothing.
pub(super) fn is_reason(reason: &str) -> bool {
    [NO_TLS, NO_ADMIN, NO_COMPRESSION, BELOW_LINK_QUEUE, os::UNSUPPORTED].contains(&reason)
        || UNENFORCED.iter().any(|(_, known)| *known == reason)
}

/// Refuses any `value` but the default for a directive whose feature is missing.
///
/// `upstream-tls` passes: a node must adopt it from its cluster, or it would connect to the servers in plain text. It is
/// refused where TLS is set up.
pub(super) fn check(directive: Id, value: &Value) -> Result<(), &'static str> {
    let reason = match directive.name() {
        "tls-cluster" if *value == Value::Number(0) => return Ok(()),
        name if !HAS_TLS && (name.starts_with("tls-") || directive == id::MEMCACHED_TLS_PORT) => NO_TLS,
        name if !HAS_ADMIN && name.starts_with("admin-") => NO_ADMIN,
        "compression" if !HAS_COMPRESSION => NO_COMPRESSION,
        name if os::UNSUPPORTED_DIRECTIVES.contains(&name) => os::UNSUPPORTED,
        "cluster-link-sendbuf-limit" if matches!(value, Value::Number(bytes) if *bytes < LINK_QUEUE_BYTES as i64) => {
            BELOW_LINK_QUEUE
        }
        _ if let Some((_, reason)) = UNENFORCED.into_iter().find(|(id, _)| *id == directive) => reason,
        _ => return Ok(()),
    };
    let default = parse_given(directive, directive.row().default.as_bytes(), "");
    if default.is_ok_and(|default| default == *value) { Ok(()) } else { Err(reason) }
}

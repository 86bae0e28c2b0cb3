//! The cargo features that a build may lack, and the directives that need them.

use super::table::Id;
use super::value::Value;
use super::{id, parse_given};

/// The reasons for a refusal.
pub(crate) const NO_LUA: &str = "this node was built without the cargo feature 'lua'";
pub(crate) const NO_TLS: &str = "this node was built without the cargo feature 'tls'";
pub(super) const NO_ADMIN: &str = "this node was built without the cargo feature 'admin'";

pub(crate) const HAS_LUA: bool = cfg!(feature = "lua");
pub(crate) const HAS_TLS: bool = cfg!(feature = "tls");
const HAS_ADMIN: bool = cfg!(feature = "admin");

/// Refuses any `value` but the default for a directive whose feature is missing.
///
/// `upstream-tls` passes: a node must adopt it from its cluster, or it would connect to the servers in plain text. It is
/// refused where TLS is set up.
pub(super) fn check(directive: Id, value: &Value) -> Result<(), &'static str> {
    let reason = match directive.name() {
        name if !HAS_TLS && (name.starts_with("tls-") || directive == id::MEMCACHED_TLS_PORT) => NO_TLS,
        name if !HAS_ADMIN && name.starts_with("admin-") => NO_ADMIN,
        _ => return Ok(()),
    };
    let default = parse_given(directive, directive.row().default.as_bytes(), "");
    if default.is_ok_and(|default| default == *value) { Ok(()) } else { Err(reason) }
}

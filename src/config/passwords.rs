//! The passwords of upstream servers within the values of directives, and what stands for them in files.
//!
//! A node that cannot get a password back keeps the stand-in as the value. So the servers stay configured, warm mode keeps
//! what it owes them, and only connections to them fail.

use super::cache::Cache;
use super::id;

/// Stands for a password in snapshots, logs and messages.
pub(super) const HIDDEN: &str = "<hidden>";
/// Begins the name of a password that the cluster's metadata hold encrypted.
pub(crate) const SEALED: &str = "<sealed>";
const SETTING: &str = "upstream-auth=";

/// The printed `value` of the directive with this `name`, with what `replacement` gives for each password or stand-in.
pub(crate) fn replace(name: &str, value: &str, mut replacement: impl FnMut(&str) -> String) -> String {
    if name == id::UPSTREAM_AUTH.name() && !value.is_empty() {
        return replacement(value);
    }
    if name != id::CACHE.name() {
        return value.into();
    }
    let words = value.split(' ').map(|word| match word.strip_prefix(SETTING) {
        Some("") | None => word.into(),
        Some(password) => format!("{SETTING}{}", replacement(password)),
    });
    words.collect::<Vec<_>>().join(" ")
}

/// The passwords and stand-ins in such a value.
pub(crate) fn within(name: &str, value: &str) -> Vec<String> {
    let mut all = Vec::new();
    replace(name, value, |password| {
        all.push(password.into());
        String::new()
    });
    all
}

/// Such a value without its passwords.
pub(crate) fn hide(name: &str, value: &str) -> String {
    replace(name, value, |_| HIDDEN.into())
}

pub(crate) fn of_cache(cache: &Cache) -> Option<String> {
    within(id::CACHE.name(), &cache.to_string()).pop()
}

/// Whether `password` is only a stand-in.
pub(crate) fn is_missing(password: &[u8]) -> bool {
    why_missing(password).is_some()
}

pub(crate) fn why_missing(password: &[u8]) -> Option<&'static str> {
    if password == HIDDEN.as_bytes() {
        Some("snapshots and logs hold no passwords")
    } else {
        password.starts_with(SEALED.as_bytes()).then_some("it was stored under another cluster-secret")
    }
}

/// What to tell the operator if the password of `cache` is missing.
pub(crate) fn advice_on(cache: &Cache) -> Option<String> {
    let (name, why) = (&cache.name, why_missing(of_cache(cache)?.as_bytes())?);
    Some(format!(
        "the upstream-auth of cache '{name}' is missing, as {why}. Its servers are not used until you run CACHE SET {name} \
         upstream-auth=PASSWORD"
    ))
}

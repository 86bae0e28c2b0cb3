//! The passwords of upstream servers within the values of directives, and what stands for them in files.
//!
//! A node that cannot get a password back keeps the stand-in as the value. So the servers stay configured, warm mode keeps
//! its pending writes, and only connections to them fail.

use super::cache::Cache;
use super::id;
use super::table::Id;

/// Stands for a password in snapshots, logs and messages.
pub(super) const HIDDEN: &str = "<hidden>";
/// Begins the name of a password that the cluster's metadata hold encrypted.
pub const SEALED: &str = "<sealed>";
/// The directives, and settings of caches, that are such passwords.
pub const LOGINS: [Id; 2] = [id::UPSTREAM_AUTH, id::UPSTREAM_SENTINEL_AUTH];

/// The printed `value` of the directive with this `name`, with what `replacement` gives for each password or stand-in.
pub fn replace(name: &str, value: &str, mut replacement: impl FnMut(&str) -> String) -> String {
    let is_login = |name| LOGINS.map(Id::name).contains(&name);
    if is_login(name) && !value.is_empty() {
        return replacement(value);
    }
    if name != id::CACHE.name() {
        return value.into();
    }
    let words = value.split(' ').map(|word| match word.split_once('=') {
        Some((setting, password)) if is_login(setting) && !password.is_empty() => {
            format!("{setting}={}", replacement(password))
        }
        _ => word.into(),
    });
    words.collect::<Vec<_>>().join(" ")
}

/// The passwords and stand-ins in such a value.
pub fn within(name: &str, value: &str) -> Vec<String> {
    let mut all = Vec::new();
    replace(name, value, |password| {
        all.push(password.into());
        String::new()
    });
    all
}

/// Such a value without its passwords.
pub fn hide(name: &str, value: &str) -> String {
    replace(name, value, |_| HIDDEN.into())
}

pub fn of_cache(cache: &Cache) -> Option<String> {
    within(id::CACHE.name(), &cache.to_string()).pop()
}

/// Whether `password` is only a stand-in.
pub fn is_missing(password: &[u8]) -> bool {
    why_missing(password).is_some()
}

pub fn why_missing(password: &[u8]) -> Option<&'static str> {
    if password == HIDDEN.as_bytes() {
        Some("snapshots and logs hold no passwords")
    } else {
        password.starts_with(SEALED.as_bytes()).then_some("it was stored under another cluster-secret")
    }
}

/// What to tell the operator if the password of `cache` is missing.
pub fn advice_on(cache: &Cache) -> Option<String> {
    let advice = |(setting, value): (&str, String)| {
        let (name, why) = (&cache.name, why_missing(within(setting, &value).pop()?.as_bytes())?);
        Some(format!(
            "the {setting} of cache '{name}' is missing, as {why}. Its servers are not used until you run CACHE SET {name} \
             {setting}=PASSWORD"
        ))
    };
    cache.upstream.written().filter_map(advice).reduce(|first, second| format!("{first}; {second}"))
}

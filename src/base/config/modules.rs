//! The lines that a configuration of Redis or Valkey has for their bundled modules. No file is opened for them.

use super::{Config, Reason, id};

/// The beginnings of the directives of those modules, in Redis and in Valkey.
const PREFIXES: [&str; 8] = ["search-", "ts-", "cf-", "vset-", "search.", "json.", "bf.", "ldap."];

/// What Shoal has of a module, by the name of its file without `lib`, dashes, underscores and endings.
fn coverage(name: &str) -> Option<&'static str> {
    Some(match name {
        "rejson" | "redisjson" => "JSON is built in",
        "json" | "valkeyjson" => "JSON is built in, and answers as that of Redis",
        "redisbloom" | "rebloom" => {
            "Bloom filters are built in; Shoal lacks cuckoo filters, count-min sketches, top-k and t-digest"
        }
        "valkeybloom" => {
            "the Bloom filters of Redis are built in; Shoal cannot load those that Valkey has stored"
        }
        "redisearch" => {
            "search is built in; Shoal lacks APPLY, hybrid and fuzzy queries, shapes and suggestions"
        }
        "search" | "valkeysearch" => {
            "search is built in, and answers as that of Redis; set search-default-dialect 2 to read queries as Valkey does"
        }
        "redistimeseries" => "Shoal lacks time series",
        "redisgears" => "Shoal lacks triggers and functions in JavaScript",
        "rediscompat" => "Shoal needs no such module",
        "valkeyldap" => "Shoal lacks logins by LDAP",
        "valkeylua" => "Lua is built in",
        _ => return None,
    })
}

/// Whether `name` is a directive of a bundled module. Those without a row have no effect.
pub(super) fn is_directive(name: &str) -> bool {
    PREFIXES
        .iter()
        .any(|prefix| name.get(..prefix.len()).is_some_and(|start| start.eq_ignore_ascii_case(prefix)))
}

/// Refuses a directive without effect if this `value` of it would protect something.
pub(super) fn check_ignored(name: &str, value: &str) -> Result<(), &'static str> {
    match name {
        "ldap.servers" if !value.is_empty() => {
            Err("Shoal lacks logins by LDAP: give the users passwords or certificates")
        }
        "json.max-document-size" if value != "0" => {
            Err("Shoal has no limit for one document: give its cache a quota instead")
        }
        _ => Ok(()),
    }
}

/// Applies `loadmodule path [argument ...]`.
pub(super) fn load(config: &mut Config, path: &str, arguments: &[String]) -> Result<(), Reason> {
    let file = path.rsplit('/').next().unwrap_or_default();
    let name = file.split('.').next().unwrap_or_default().to_ascii_lowercase().replace(['-', '_'], "");
    let name = name.strip_prefix("lib").unwrap_or(&name);
    let coverage = coverage(name)
        .ok_or("only the modules that come with Redis and Valkey are accepted: remove this line")?;
    config.modules.push(format!("loadmodule {name}: {coverage}"));
    let mut has_others = false;
    let mut arguments = arguments.iter();
    while let Some(option) = arguments.next() {
        // Before Redis 8, these took the place of directives.
        let directive = match &*option.to_ascii_lowercase() {
            "error_rate" if name.ends_with("bloom") => Some(id::BF_ERROR_RATE),
            "initial_size" if name.ends_with("bloom") => Some(id::BF_INITIAL_SIZE),
            "default_dialect" if name == "redisearch" => Some(id::SEARCH_DEFAULT_DIALECT),
            _ => None,
        };
        if let Some(directive) = directive
            && let Some(value) = arguments.next()
        {
            config.assign(directive, &[value])?;
        } else {
            has_others = true;
        }
    }
    config.ignored.extend(has_others.then(|| format!("arguments of loadmodule {name}")));
    Ok(())
}

impl Config {
    /// For each `loadmodule` line, what Shoal has and lacks of that module.
    #[doc(hidden)]
    pub fn module_notes(&self) -> &[String] {
        &self.modules
    }
}

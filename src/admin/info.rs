//! Takes the reply to INFO apart, for the metrics and the API. A field that is added to INFO needs nothing here.

use serde_json::{Map, Value};

/// The request: the usual sections, and those that have to be asked for by name.
pub(super) const REQUEST: [&str; 6] = ["INFO", "default", "caches", "upstream", "tls", "requests"];
/// How the fields begin that describe followers.
pub(super) const FOLLOWER: &str = "shoal_follower";

/// The names and values of the fields in `text`.
pub(super) fn fields(text: &str) -> impl Iterator<Item = (&str, &str)> {
    text.lines().filter(|line| !line.starts_with('#')).filter_map(|line| {
        // The name of a cache or the code of an error may contain a colon; their figures do not.
        let has_users_text = line.starts_with("cache_") || line.starts_with("errorstat_");
        if has_users_text { line.rsplit_once(':') } else { line.split_once(':') }
    })
}

/// The parts of a value such as `keys=2,expires=0`.
fn figures(value: &str) -> impl Iterator<Item = (&str, &str)> {
    value.split(',').filter_map(|figure| figure.split_once('='))
}

/// The part of such a value that has this `name`.
pub(super) fn figure<'a>(value: &'a str, name: &str) -> Option<&'a str> {
    figures(value).find(|(key, _)| *key == name).map(|(_, figure)| figure)
}

/// Whether `field` describes a database.
pub(super) fn is_database(field: &str) -> bool {
    field.strip_prefix("db").is_some_and(|number| number.parse::<usize>().is_ok())
}

/// The fields as a JSON object; those of databases, caches, protocols and followers are objects themselves.
pub(super) fn to_json(text: &str) -> Map<String, Value> {
    let scalar = |value: &str| value.parse().map_or_else(|_| value.into(), Value::Number);
    let convert = |(name, value): (&str, &str)| {
        let value = if is_database(name)
            || ["cache_", "requests_", FOLLOWER].iter().any(|start| name.starts_with(start))
        {
            figures(value).map(|(name, value)| (name, scalar(value))).collect()
        } else if name == "redis_git_sha1" {
            // Some hashes look like numbers, such as 123456e7.
            value.into()
        } else {
            scalar(value)
        };
        (name.to_string(), value)
    };
    fields(text).map(convert).collect()
}

//! What administrators see of all nodes through one, and how they add nodes and spread them over zones.

mod client_port;
mod clients;
mod each;
mod hot_keys;
mod listings;
mod meeting;
mod monitor;
mod pause;
mod shard;
mod zones;

use shoal_testkit::Value;

use crate::harness::text;

/// With these directives, no node is taken for silent on a busy machine.
const PATIENT: [&str; 2] = ["--cluster-lease-time", "1500"];

/// The names and values of a map, in either version of RESP.
fn pairs(map: &Value) -> Vec<(String, Value)> {
    match map {
        Value::Map(pairs) => pairs.iter().map(|(name, value)| (text(name), value.clone())).collect(),
        _ => map.items().chunks(2).map(|pair| (text(&pair[0]), pair[1].clone())).collect(),
    }
}

/// The value of `name` in a map.
fn field(map: &Value, name: &str) -> Value {
    let found = pairs(map).into_iter().find(|(other, _)| other == name);
    found.unwrap_or_else(|| panic!("no {name} in {map}")).1
}

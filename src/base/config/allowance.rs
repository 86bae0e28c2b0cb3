//! Room beyond its quota for a cache that has been restored into too few nodes: the directive `cache-allowance`.
//!
//! A quota is per node, so keys that fitted into three nodes exceed it on one. They must not be evicted while the cluster
//! is still growing. The directive is shared, as the second node gets copies of all keys, too.

use super::cache::Cache;
use super::{Config, id};
use std::fmt;

/// A cache fits if it exceeds its quota by at most one part in this many. One that was full is rarely spread the same
/// way again.
const TOLERANCE: usize = 32;
/// An allowance has one part in this many to spare, as the same keys take a little more on one node than on another.
const MARGIN: usize = 8;

/// The room of one cache.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Allowance {
    pub name: String,
    /// The quota that it replaces. It is void once the cache is given another.
    quota: usize,
    /// What the cache may take on each node.
    pub bytes: usize,
    /// With so many nodes the cache fits its quota, and the allowance ends.
    pub nodes: usize,
}

impl Allowance {
    /// The allowance of a `cache` that takes `bytes` on the fullest of `nodes` nodes, which keep so many `copies`. `None`
    /// if it fits its quota.
    pub fn needed(cache: &Cache, bytes: usize, nodes: usize, copies: usize) -> Option<Allowance> {
        let (quota, copies) = (cache.max_bytes, if cache.replicated { copies } else { 1 });
        let tolerated = quota.saturating_add(quota / TOLERANCE);
        (quota > 0 && bytes > quota).then(|| Allowance {
            name: cache.name.clone(),
            quota,
            bytes: bytes.saturating_add(bytes / MARGIN),
            // Until there are more nodes than copies, each has all keys.
            nodes: if bytes <= tolerated {
                nodes
            } else {
                bytes.saturating_mul(nodes.max(copies)).div_ceil(tolerated)
            },
        })
    }

    /// The same, until there are so many `nodes`.
    pub fn until(self, nodes: usize) -> Allowance {
        Allowance { nodes, ..self }
    }

    /// Whether it applies to `cache` as that is now.
    pub fn is_for(&self, cache: &Cache) -> bool {
        self.name == cache.name && self.quota == cache.max_bytes && self.quota > 0
    }

    fn parse(word: &str) -> Option<Allowance> {
        let [name, quota, bytes, nodes] = word.split(':').collect::<Vec<_>>()[..] else { return None };
        let size = |text: &str| text.parse::<isize>().ok()?.try_into().ok();
        Some(Allowance { name: name.into(), quota: size(quota)?, bytes: size(bytes)?, nodes: size(nodes)? })
    }
}

impl fmt::Display for Allowance {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}:{}:{}", self.name, self.quota, self.bytes, self.nodes)
    }
}

/// The allowances in a value of the directive.
pub fn parse(value: &str) -> Vec<Allowance> {
    value.split_ascii_whitespace().filter_map(Allowance::parse).collect()
}

/// The value of the directive for these `allowances`.
pub fn print(allowances: &[Allowance]) -> String {
    allowances.iter().map(Allowance::to_string).collect::<Vec<_>>().join(" ")
}

/// Checks the `words` of the directive, and returns its value.
pub(super) fn normalize(words: &[&str]) -> Result<String, &'static str> {
    let each = words.iter().flat_map(|word| word.split_ascii_whitespace());
    let all: Option<Vec<_>> = each.map(Allowance::parse).collect();
    all.map(|all| print(&all)).ok_or("each word must be name:quota:bytes:nodes")
}

impl Config {
    /// The allowances, some of which may be void.
    #[doc(hidden)]
    pub fn allowances(&self) -> Vec<Allowance> {
        parse(&self.text(id::CACHE_ALLOWANCE))
    }
}

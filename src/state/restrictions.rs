//! What a node's own configuration forbids its clients: `rename-command`, `memcached-flush-all` and `memcached-auth-file`.
//!
//! A client's own node checks these, so a gateway would be a way around them. Each member therefore keeps its restrictions in the
//! metadata (`broadcast/announced.rs`), and a gateway enforces those of all members beside its own. Directives that members check
//! for forwarded requests too, such as `enable-debug-command`, need nothing here.
//!
//! Invariant: a gateway has adopted the restrictions of a map before any request is routed by that map.

use super::State;
use super::clients::client_flag;
use super::memcache::logins::Lines;
use crate::cluster::key::{Entry, Key};
use crate::cluster::metadata::{Metadata, NodeId};
use crate::config::features::Features;
use crate::config::id;
use serde::{Deserialize, Serialize};

/// The own and the new name of each command that is renamed, in lower case. The new name of a disabled one is empty.
pub(crate) type Renamed = Vec<(String, String)>;

/// The restrictions of one member, or of several together. Another layout needs another [`key`].
#[derive(Default, PartialEq, Serialize, Deserialize)]
struct Restrictions {
    renamed: Renamed,
    refuses_flush: bool,
    logins: Lines,
}

/// Where the metadata have the restrictions of `node`, if it has any.
pub(crate) fn key(node: NodeId) -> Key<'static> {
    Key::Announced { directive: "restrictions", node }
}

impl Restrictions {
    /// Adds those of another node. A command keeps each new name that some node gives it, unless one disables it.
    fn add(&mut self, other: Restrictions) {
        for pair in other.renamed {
            if pair.0 != pair.1 && !self.renamed.contains(&pair) {
                self.renamed.push(pair);
            }
        }
        let disabled = Vec::from_iter(self.renamed.iter().filter(|(_, new)| new.is_empty()).cloned());
        self.renamed.retain(|(own, new)| new.is_empty() || disabled.iter().all(|(name, _)| name != own));
        self.logins.add(other.logins);
    }
}

impl State {
    /// The change that gives `map` this member's restrictions; `None` if it has them.
    pub(crate) fn unannounced_restrictions(&self, map: &Metadata) -> Option<Entry> {
        let own = Restrictions {
            renamed: self.config.renamed().to_vec(),
            refuses_flush: !self.config.flag(id::MEMCACHED_FLUSH_ALL),
            logins: self.memcache.logins.own(),
        };
        let value = (own != Restrictions::default()).then(|| super::transaction::encode(&own));
        let key = key(self.cluster.me());
        (map.value(key) != value.as_deref()).then(|| key.entry(value))
    }

    /// Whether any other member has `memcached-flush-all no`. A flush takes the items of all members, or of none.
    pub(crate) fn do_others_refuse_flush(&self) -> bool {
        let map = self.cluster.map();
        let others = map.members.keys().filter(|node| **node != self.cluster.me());
        others.filter_map(|node| map.decoded(key(*node))).any(|theirs: Restrictions| theirs.refuses_flush)
    }

    /// Has this gateway enforce the restrictions of the members in `map`.
    pub(crate) fn adopt_restrictions(&self, map: &Metadata) {
        let mut all = Restrictions::default();
        map.members.keys().filter_map(|node| map.decoded(key(*node))).for_each(|theirs| all.add(theirs));
        all.add(Restrictions { renamed: self.config.renamed().to_vec(), ..Restrictions::default() });

        let has_new_names = *self.renamed.read() != all.renamed;
        if has_new_names {
            self.renamed.write().clone_from(&all.renamed);
            self.config.switches.set(Features::RENAMES, !all.renamed.is_empty());
        }
        let wanted_logins = self.memcache.logins.are_wanted();
        self.memcache.logins.inherit(all.logins);
        let wants_new_logins = !wanted_logins && self.memcache.logins.are_wanted();
        if !has_new_names && !wants_new_logins {
            return;
        }
        for client in self.clients.all() {
            // A provisional session may have a request that was admitted without these names, and waits for a map.
            let has_relied = has_new_names && !client.assumptions.lock().is_empty();
            if has_relied || wants_new_logins && client.has_flag(client_flag::MEMCACHED) {
                client.set_flag(client_flag::GAVE_UP, true);
                self.clients.kill(&client);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_is_as_restricted_as_at_the_strictest_node() {
        let pairs = |all: &[(&str, &str)]| Renamed::from_iter(all.iter().map(|&(a, b)| (a.into(), b.into())));
        let mut all = Restrictions::default();
        for renamed in [
            pairs(&[("flushall", "wipe"), ("config", "old"), ("keys", "list")]),
            pairs(&[("flushall", ""), ("config", "new"), ("keys", "keys")]),
            pairs(&[("flushall", "clear"), ("config", "new")]),
        ] {
            all.add(Restrictions { renamed, ..Restrictions::default() });
        }
        assert_eq!(
            all.renamed,
            pairs(&[("config", "old"), ("keys", "list"), ("flushall", ""), ("config", "new")])
        );
    }
}

//! What `save` and `appendonly` ask of a node.
//!
//! A lone node does as Redis does. A member of a cluster keeps its data by its log, whichever of the two has asked for that:
//! partitions that return from snapshots of different instants would hold parts of transactions.

use super::table::Id;
use super::{Config, id};

/// The directives that decide which writes outlast a restart. Each member goes by its own files, until a command sets one for the
/// whole cluster: a node that founds a cluster or is upgraded must not turn off the logs of others.
pub const DIRECTIVES: [Id; 3] = [id::SAVE, id::APPENDONLY, id::APPENDFSYNC];

impl Config {
    /// Whether a node that `is_member` of a cluster or not writes the append-only log.
    ///
    /// The default of `save` does not concern a witness. It does concern a proxy, whose cluster may end that mode while it is down.
    #[doc(hidden)]
    pub fn wants_log(&self, is_member: bool) -> bool {
        let is_for_save =
            is_member && self.has_save_rules() && (self.is_save_chosen() || !self.flag(id::WITNESS));
        (self.flag(id::APPENDONLY) || is_for_save) && !self.flag(id::GATEWAY)
    }

    /// Whether such a node saves snapshots by the rules of `save`.
    ///
    /// A member's are only backups, and make the whole cluster pause, so the default asks for none. Nor does it in a proxy.
    #[doc(hidden)]
    pub fn wants_snapshots(&self, is_member: bool) -> bool {
        let may_have_servers = || !self.text(id::UPSTREAM).is_empty() || !self.text(id::CACHE).is_empty();
        let is_proxy = || may_have_servers() && self.upstreams().is_ok_and(|all| self.is_proxy_of(&all));
        self.has_save_rules()
            && (self.is_save_chosen() || !is_member && !is_proxy())
            && !self.flag(id::GATEWAY)
    }

    /// Whether `save` has its default, which asks nothing of such a node.
    #[doc(hidden)]
    pub fn ignores_save(&self, is_member: bool) -> bool {
        !self.is_save_chosen() && !self.wants_snapshots(is_member) && !self.wants_log(is_member)
    }

    #[doc(hidden)]
    pub fn has_save_rules(&self) -> bool {
        !self.text(id::SAVE).is_empty()
    }

    fn is_save_chosen(&self) -> bool {
        self.is_named(id::SAVE) || *self.text(id::SAVE) != *id::SAVE.row().default
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lone_node_keeps_data_as_redis_does_and_a_member_by_its_log() {
        const PROXY: (&str, &str) = ("upstream-mode", "proxy");
        const SERVER: (&str, &str) = ("upstream", "redis 127.0.0.1:1");
        // Whether there are snapshots and a log: alone, and as a member.
        let table: [(&[(&str, &str)], _, _); 14] = [
            (&[], (true, false), (false, true)),
            (&[("save", "")], (false, false), (false, false)),
            (&[("save", "60 1")], (true, false), (true, true)),
            (&[("save", id::SAVE.row().default)], (true, false), (true, true)),
            (&[("appendonly", "yes")], (true, true), (false, true)),
            (&[("appendonly", "yes"), ("save", "")], (false, true), (false, true)),
            (&[PROXY, SERVER], (false, false), (false, true)),
            (&[PROXY, SERVER, ("save", "60 1")], (true, false), (true, true)),
            (&[PROXY, ("cache", "pages db=1 upstream=redis,127.0.0.1:1")], (false, false), (false, true)),
            (
                &[("cache", "all db=0 upstream=redis,127.0.0.1:1 upstream-mode=proxy")],
                (false, false),
                (false, true),
            ),
            (
                &[PROXY, ("cache", "old db=1 upstream=redis,127.0.0.1:1 upstream-mode=warm")],
                (true, false),
                (false, true),
            ),
            (&[PROXY], (true, false), (false, true)),
            (&[("witness", "yes")], (true, false), (false, false)),
            (&[("gateway", "yes"), ("appendonly", "yes")], (false, false), (false, false)),
        ];
        for (lines, alone, as_member) in table {
            let mut config = Config::default();
            for (name, value) in lines {
                config.set(name, value).unwrap();
            }
            let files = |is_member| (config.wants_snapshots(is_member), config.wants_log(is_member));
            assert_eq!((files(false), files(true)), (alone, as_member), "{lines:?}");
        }
    }
}

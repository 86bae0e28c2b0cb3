//! What a follower gets besides keys: function libraries and, for a standby site, the definitions of the caches. All nodes
//! have these, so they are read here.

use crate::command::script::function;
use crate::config::id;
use crate::state::State;
use crate::state::export::{Dialect, Feed, standby};
use crate::store::rdb;

/// What a follower has been told.
pub(super) struct Settings {
    scripts_generation: u64,
    caches_version: u64,
    sharded: String,
    /// The databases of the caches without replicas, whose changes are no entries.
    pub(super) unreplicated: u64,
}

impl Settings {
    /// What a snapshot that is cut after this has at least.
    pub(super) fn now(state: &State) -> Settings {
        Settings {
            scripts_generation: state.scripts.generation(),
            caches_version: state.caches.version(),
            sharded: state.config.print(id::SHARDED),
            unreplicated: state.caches.unreplicated(),
        }
    }

    /// Adds what has changed to the `feed`; false if that has to wait for a script.
    pub(super) fn send_changes(&mut self, state: &State, feed: &Feed) -> Result<bool, String> {
        let now = Settings::now(state);
        if now.unreplicated != self.unreplicated {
            return Err("a cache has changed its setting `replicated`".into());
        }
        if now.scripts_generation != self.scripts_generation {
            let Some(libraries) = function::libraries(state) else { return Ok(false) };
            let payload = rdb::dump_libraries(libraries.iter().filter_map(|(_, source)| source.as_deref()));
            feed.change(|status| status.append_command(&[&b"FUNCTION"[..], b"RESTORE", &payload, b"FLUSH"]));
        }
        let has_changed = now.caches_version != self.caches_version || now.sharded != self.sharded;
        if has_changed && feed.dialect == Dialect::Shoal {
            let caches = state.config.named_caches().at_site_with(&Default::default()).to_string();
            feed.change(|status| {
                status.append_command(&["REPLCONF", standby::CACHES, &now.sharded, &caches])
            });
        }
        *self = now;
        Ok(true)
    }
}

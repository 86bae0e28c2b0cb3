//! Keys that come from a snapshot, while upstream may have got later writes. An edit of such a *suspect* would send the old
//! value, and undo them.
//!
//! If upstream had all keys at the time of the snapshot, each suspect is *checked*: it is fetched again, and upstream's state
//! replaces it. Otherwise either side may be right, so an edit withholds the key.
//!
//! While they are checked, replicas and files learn only that a partition has suspects, and a new primary checks all keys again.
//! Suspects that cannot be checked are replicated as a list, so that a new primary does not suspect keys written since.

use super::{Emit, Notes, SyncState};
use crate::state::unix_ms;
use crate::state::warm::plan::{Phase, Plan};
use crate::state::warm::record::Record;
use crate::store::db::Db;
use crate::store::table::Keyed;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

/// Which keys are suspects. Logs store these, so variants are only ever appended.
#[derive(Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(super) enum Suspicion {
    #[default]
    None,
    /// The withheld keys, and those that have yet to be checked.
    Unchecked,
    /// All keys that no client has replaced. They cannot be checked.
    All,
    /// Only the withheld keys.
    Withheld,
}

/// How far the keys of a partition can be trusted.
#[derive(Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(crate) struct Trust {
    pub(super) suspicion: Suspicion,
    /// The Unix time in ms since which upstream has had all keys that are not withheld; 0 if that is unknown.
    pub(super) mirrored_ms: i64,
}

impl Notes {
    /// Notes that upstream has all keys from now on.
    pub(super) fn note_mirrored(&mut self) {
        if self.sync_state != SyncState::Mirrored || self.trust.mirrored_ms == 0 {
            self.trust.mirrored_ms = unix_ms();
        }
        self.sync_state = SyncState::Mirrored;
    }

    /// For notes just loaded from a snapshot: whether upstream had all keys then, so that they can be checked against it.
    pub(super) fn allow_checks(&self) -> bool {
        let had_all = self.sync_state == SyncState::Mirrored
            || self.trust.suspicion == Suspicion::Unchecked
            // If this time is still set, the sync state is `Unknown` only because of withheld keys.
            || self.mirrored_ms() != 0;
        had_all && self.flush.is_none() && !self.distrusts_servers()
    }

    /// Marks the keys of a snapshot as suspects, and returns true, if its plan or the `present` one copies writes upstream.
    pub(crate) fn suspect_all(&mut self, present: Plan) -> bool {
        if !present.is_copying() && !self.plan.is_copying() {
            return false;
        }
        self.suspects = None;
        if self.was_mirrored {
            self.trust.suspicion = Suspicion::Unchecked;
        } else {
            self.trust = Trust { suspicion: Suspicion::All, mirrored_ms: 0 };
            self.sync_state = SyncState::Unknown;
        }
        true
    }

    /// Lists the suspects among the keys of `table`, unless that is done. A primary must call this before it uses a key.
    #[inline]
    pub(crate) fn list_suspects(&mut self, table: &Db) {
        let has_suspects = matches!(self.trust.suspicion, Suspicion::Unchecked | Suspicion::All);
        if has_suspects && self.suspects.is_none() && self.plan.phase == Phase::Warm {
            let keys = table.iter().map(Keyed::key).filter(|key| !self.keys.contains_key(*key));
            self.suspects = Some(keys.map(xxh3_64).collect());
            self.emitted.lacks_suspects = true;
        }
    }

    /// Emits the list of suspects, if they cannot be checked.
    pub(super) fn emit_suspects(&self, emit: Emit) {
        if self.trust.suspicion == Suspicion::All
            && let Some(suspects) = &self.suspects
        {
            emit(Record::Suspects(suspects.iter().copied().collect()));
        }
    }

    fn lists(&self, key: &[u8]) -> bool {
        self.suspects.as_ref().is_some_and(|suspects| suspects.contains(&xxh3_64(key)))
    }

    /// Whether upstream may have later writes of `key` than Shoal.
    pub(crate) fn suspects(&self, key: &[u8]) -> bool {
        self.trust.suspicion != Suspicion::None
            && self.plan.phase == Phase::Warm
            && self.tentative.flush.is_none()
            && !self.supersedes(key)
            && (self.withheld.contains(key) || self.lists(key))
    }

    /// Whether some keys of a snapshot could not be checked.
    pub(super) fn has_undecided(&self) -> bool {
        match self.trust.suspicion {
            Suspicion::None => false,
            Suspicion::All => true,
            Suspicion::Unchecked | Suspicion::Withheld => !self.withheld.is_empty(),
        }
    }

    /// Whether there may be keys to check.
    pub(crate) fn is_checking(&self) -> bool {
        self.trust.suspicion == Suspicion::Unchecked && self.plan.phase == Phase::Warm
    }

    /// Whether `key` has to be fetched although it may be here.
    pub(crate) fn awaits_check(&self, key: &[u8]) -> bool {
        self.is_checking() && self.suspects(key) && !self.withholds(key)
    }

    /// The Unix time in ms since which upstream has had all keys, or 0 if Shoal may have left some out. If a server lacks a key
    /// and has lost none since then, the key was deleted.
    pub(crate) fn mirrored_ms(&self) -> i64 {
        let may_lack_keys =
            self.sync_state == SyncState::Ahead || self.has_unstorable || self.distrusts_servers();
        if may_lack_keys || !self.plan.copies { 0 } else { self.trust.mirrored_ms }
    }

    /// Updates the trust before it is emitted. If keys may have been left out, its time stays 0 until upstream has all keys
    /// again, as a later primary could not tell which ones.
    pub(super) fn review_trust(&mut self) {
        if self.is_checking() || self.sync_state != SyncState::Mirrored || self.has_unstorable {
            self.trust.mirrored_ms = self.mirrored_ms();
        }
        if self.trust.suspicion == Suspicion::Withheld && self.withheld.is_empty() {
            self.trust.suspicion = Suspicion::None;
        }
    }

    /// Notes that `key` no longer has its value from the snapshot.
    pub(crate) fn clear_suspect(&mut self, key: &[u8]) {
        if let Some(suspects) = &mut self.suspects {
            suspects.remove(&xxh3_64(key));
        }
    }

    /// Notes that no key of the snapshot is left, but for withheld ones.
    pub(crate) fn clear_suspects(&mut self) {
        if self.trust.suspicion != Suspicion::None {
            self.trust.suspicion =
                if self.withheld.is_empty() { Suspicion::None } else { Suspicion::Withheld };
            self.suspects = None;
        }
    }

    /// Gives up the checks after a change of servers, as the values of the new ones may be older than the snapshot.
    pub(super) fn stop_checks(&mut self) {
        self.trust.mirrored_ms = 0;
        if self.trust.suspicion == Suspicion::Unchecked {
            self.trust.suspicion = Suspicion::All;
            self.emitted.lacks_suspects = true;
            self.sync_state = if self.plan.copies { SyncState::Unknown } else { SyncState::Ahead };
        }
    }
}

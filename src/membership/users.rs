//! Puts the changes of users in order at the leader, so that none overwrites another.
//!
//! The edits follow their change in the same message. A leader that does not know them ignores them, and takes the proposed rules.

use super::{Failure, Membership};
use crate::cluster::metadata::{Change, Outcome, Setting};
use crate::state::acl::edit::Edit;
use std::collections::BTreeMap;

/// The edits behind the settings of a change, by their positions in it.
pub(super) type Edits = BTreeMap<usize, Edit>;

impl Membership {
    /// Makes a `change` if this node leads. Edited users get what the `edits` make of their latest rules.
    pub(super) async fn propose_edited_here(
        &self,
        mut change: Change,
        edits: &Edits,
    ) -> Result<Outcome, Failure> {
        let _alone;
        if let Change::Once { change, .. } = &mut change
            && let Change::Set(settings) = &mut **change
            && settings.iter().any(|(setting, _)| matches!(setting, Setting::User(_)))
        {
            _alone = self.changing_users.lock().await;
            let consensus = self.consensus().ok_or("not a member")?;
            // A new leader may not have applied all that is agreed.
            consensus.confirm_quorum().await.map_err(|_| "this node does not lead a majority")?;
            let map = consensus.metadata().borrow().clone();
            let mut earlier = BTreeMap::new();
            for (at, (setting, value)) in settings.iter_mut().enumerate() {
                // A user that the map lacks may have rules from the files of the node that proposes it.
                if let Some(before) = earlier.get(setting).copied().or(map.settings.get(setting))
                    && let Some(edit) = edits.get(&at)
                    && let Some(after) = edit.apply(&self.state.acl, before.as_deref().unwrap_or_default())
                {
                    *value = Some(after);
                }
                earlier.insert(&*setting, &*value);
            }
        }
        self.propose_here(change).await
    }
}

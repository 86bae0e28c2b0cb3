//! Puts the changes of users in order at the leader, so that none overwrites another.
//!
//! The edits follow their change in the same message. A leader that does not know them ignores them, and takes the proposed rules.

use super::{Failure, Membership};
use crate::cluster::metadata::{Change, Metadata, Outcome, Setting, Settings};
use crate::state::acl::Acl;
use crate::state::acl::edit::{Edit, replay};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The edits behind the settings of a change, by their positions in it.
pub(super) type Edits = BTreeMap<usize, Edit>;

impl Membership {
    /// Makes a `change` if this node leads. Edited users get what the `edits` make of their latest rules.
    pub(super) async fn propose_edited_here(
        &self,
        mut change: Change,
        edits: &Edits,
    ) -> Result<Outcome, Failure> {
        let Some(settings) = settings_with_users(&mut change) else { return self.propose_here(change).await };
        let mut is_in_doubt = self.changing_users.lock().await;
        let consensus = self.consensus().ok_or("not a member")?;
        let term = consensus.status().borrow().term;
        // A new leader may not have applied all that is agreed.
        consensus.confirm_quorum().await.map_err(|_| "this node does not lead a majority")?;
        if std::mem::replace(&mut *is_in_doubt, true) {
            // The last change may still be in the log. It is applied before this empty one.
            self.propose_here(Change::Set(Settings::new())).await?;
        }
        let (state, map) = (Arc::clone(&self.state), consensus.metadata().borrow().clone());
        let (proposed, edits) = (std::mem::take(settings), edits.clone());
        // A user with thousands of patterns takes long to parse, and this thread grants the leases.
        *settings = tokio::task::spawn_blocking(move || edited(&state.acl, &map, &proposed, &edits)).await?;
        let _proposing = self.proposing.read().await;
        if consensus.status().borrow().term != term {
            return Err("another leader may have changed the users meanwhile".into());
        }
        let outcome = consensus.propose(change).await?;
        *is_in_doubt = false;
        Ok(outcome)
    }
}

/// The settings of a client's `change`, if a user is among them.
fn settings_with_users(change: &mut Change) -> Option<&mut Settings> {
    let Change::Once { change, .. } = change else { return None };
    let Change::Set(settings) = &mut **change else { return None };
    settings.iter().any(|(setting, _)| matches!(setting, Setting::User(_))).then_some(settings)
}

/// The final values of the `proposed` settings, if their `edits` build on `map`.
fn edited(acl: &Acl, map: &Metadata, proposed: &Settings, edits: &Edits) -> Settings {
    let mut steps = BTreeMap::new();
    for (at, (setting, value)) in proposed.iter().enumerate() {
        let agreed = || Vec::from_iter(map.settings.get(setting).map(|value| (value.as_deref(), None)));
        steps.entry(setting).or_insert_with(agreed).push((value.as_deref(), edits.get(&at)));
    }
    steps.into_iter().map(|(setting, steps)| (setting.clone(), replay(acl, &steps))).collect()
}

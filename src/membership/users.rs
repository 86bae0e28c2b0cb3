//! Puts the changes of users and of the pause in order at the leader, so that none overwrites another.
//!
//! The edits follow their change in the same message. A leader that does not know them ignores them, and takes the proposed rules.

use super::{Failure, Membership};
use crate::cluster::key::Key;
use crate::cluster::metadata::{Change, Metadata, Outcome, Setting, Settings};
use crate::state::acl::Acl;
use crate::state::acl::edit::{Edit, replay};
use crate::state::clients::pause::Period;
use crate::state::unix_ms;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The edits behind the settings of a change, by their positions in it.
pub(super) type Edits = BTreeMap<usize, Edit>;

/// A value of a setting, and the edit that has led to it.
type Step<'a> = (Option<&'a [u8]>, Option<&'a Edit>);

impl Membership {
    /// Makes a `change` if this node leads. Edited users get what the `edits` make of their latest rules.
    pub(super) async fn propose_edited_here(
        &self,
        mut change: Change,
        edits: &Edits,
    ) -> Result<Outcome, Failure> {
        let Some(settings) = settings_to_merge(&mut change) else { return self.propose_here(change).await };
        let proposed = std::mem::take(settings);
        let make = async |map| {
            let settings = self.edit_apart(map, proposed, edits.clone()).await?;
            if let Change::Once { change, .. } = &mut change {
                **change = Change::Set(settings);
            }
            Ok(change)
        };
        self.propose_on_latest(&mut *self.changing_users.lock().await, make).await
    }

    /// Runs [`edited`] on another thread: a user with thousands of patterns takes long to parse, and this one grants the leases.
    ///
    /// Within the function that has the async closure, this would make the compiler report a cycle through the size of `Config`.
    async fn edit_apart(
        &self,
        map: Arc<Metadata>,
        proposed: Settings,
        edits: Edits,
    ) -> Result<Settings, Failure> {
        let state = Arc::clone(&self.state);
        Ok(tokio::task::spawn_blocking(move || edited(&state.acl, &map, &proposed, &edits)).await?)
    }
}

/// The settings of a client's `change`, if a user or the pause is among them.
fn settings_to_merge(change: &mut Change) -> Option<&mut Settings> {
    let Change::Once { change, .. } = change else { return None };
    let Change::Set(settings) = &mut **change else { return None };
    let is_merged = |setting: &Setting| matches!(setting, Setting::User(_)) || is_pause(setting);
    settings.iter().any(|(setting, _)| is_merged(setting)).then_some(settings)
}

/// The final values of the `proposed` settings, if their `edits` build on `map`.
fn edited(acl: &Acl, map: &Metadata, proposed: &Settings, edits: &Edits) -> Settings {
    let mut steps = BTreeMap::new();
    for (at, (setting, value)) in proposed.iter().enumerate() {
        let agreed = || Vec::from_iter(map.settings.get(setting).map(|value| (value.as_deref(), None)));
        steps.entry(setting).or_insert_with(agreed).push((value.as_deref(), edits.get(&at)));
    }
    let merge = |(setting, steps): (&Setting, Vec<Step>)| {
        if !is_pause(setting) {
            return (setting.clone(), replay(acl, &steps));
        }
        let periods = steps.iter().map(|(value, _)| Period::decode(*value));
        periods.fold(Period::default(), |before, next| before.followed_by(next, unix_ms())).entry()
    };
    steps.into_iter().map(merge).collect()
}

fn is_pause(setting: &Setting) -> bool {
    Key::of(setting) == Some(Key::Pause)
}

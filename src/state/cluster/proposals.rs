//! Changes of shared settings, on their way from this node into the map.
//!
//! A command applies its change here first. The setting is then *open* until a map includes that change. Earlier maps must not undo
//! it, or the next command would build on the old value, and overwrite a change that was acknowledged.
//!
//! The order of the locks is `directives`, `users`, `pending`, `answer`.

use super::Cluster;
use crate::cluster::gateways;
use crate::cluster::metadata::{Metadata, NodeId, Outcome, Setting, Settings, size_of_settings};
use crate::ordered::CollectTree;
use crate::state::acl::Acl;
use crate::state::acl::edit::{Edit, replay};
use crate::state::sync::mailbox::Mailbox;
use atomic_waker::AtomicWaker;
use parking_lot::{Mutex, RwLock};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};

/// Settings of the cluster that a client has changed.
pub(crate) struct SettingsProposal {
    /// The settings.
    pub(crate) settings: Settings,
    /// When they were changed, by the node's clock.
    pub(crate) since_ns: u64,
    /// If the settings are one user, the rules that the command has added to it.
    pub(crate) edit: Option<Edit>,
    /// The number of the `Change::Once` that carries it.
    pub(crate) number: OnceLock<u64>,
    /// The outcome once there is one; `Some(None)` if it is unknown.
    answer: Mutex<Option<Option<Outcome>>>,
    waker: AtomicWaker,
}

impl SettingsProposal {
    /// Sets the outcome; `None` if it is unknown. A node does so through `OpenSettings::answer`, which also has the settings closed.
    pub(crate) fn answer(&self, outcome: Option<Outcome>) {
        *self.answer.lock() = Some(outcome);
        self.waker.wake();
    }

    /// Ready with the outcome once it is set.
    pub(crate) fn poll(&self, task: &mut Context<'_>) -> Poll<Option<Outcome>> {
        self.waker.register(task.waker());
        self.answer.lock().map_or(Poll::Pending, Poll::Ready)
    }

    /// About how many bytes it takes in a message.
    pub(crate) fn size(&self) -> usize {
        size_of_settings(&self.settings) + self.edit.as_ref().map_or(0, Edit::size)
    }

    /// Whether `map` is older than this proposal of node `me`. The answer may come before its map, or after it.
    fn is_ahead_of(&self, map: &Metadata, me: NodeId) -> bool {
        match *self.answer.lock() {
            Some(outcome) => matches!(outcome, Some(Outcome::Set(version)) if map.version < version),
            None => self
                .number
                .get()
                .is_none_or(|number| map.last_proposal(gateways::proposer(me)) != Some(*number)),
        }
    }
}

/// The proposals that change a setting, in order, and its position in each.
type Pending = Vec<(Arc<SettingsProposal>, usize)>;

/// The settings that are open.
#[derive(Default)]
pub(crate) struct OpenSettings {
    pending: Mutex<BTreeMap<Setting, Pending>>,
    /// Gets a message after answers. A proposal that changes nothing brings no new map.
    pub(crate) answered: Mailbox<()>,
    /// Held from changing a user until that is proposed, and while a user of the map is applied.
    pub(crate) users: Mutex<()>,
    /// The same for directives. Commands may hold partitions or wait for them, so they share it, and the map's side only tries it.
    pub(crate) directives: RwLock<()>,
}

impl OpenSettings {
    pub(crate) fn contains(&self, setting: &Setting) -> bool {
        self.pending.lock().contains_key(setting)
    }

    /// The rules of user `name`: the `agreed` ones with this node's later changes. So a revocation at another node need not wait for those.
    pub(crate) fn rules(&self, acl: &Acl, name: &[u8], agreed: Option<&[u8]>) -> Option<Vec<u8>> {
        let pending = self.pending.lock().get(&Setting::User(name.to_vec())).cloned().unwrap_or_default();
        let later = pending.iter().map(|(one, at)| (one.settings[*at].1.as_deref(), one.edit.as_ref()));
        replay(acl, &Vec::from_iter(std::iter::once((agreed, None)).chain(later)))
    }

    /// Forgets the proposals that `map` has caught up with, and returns whether there were any.
    pub(crate) fn close(&self, map: &Metadata, me: NodeId) -> bool {
        self.forget(|proposal| !proposal.is_ahead_of(map, me))
    }

    /// Answers the proposals that were made `together`. They must close together too, or a part of them would be replayed.
    pub(crate) fn answer(&self, together: &[Arc<SettingsProposal>], outcome: Option<Outcome>) {
        // With this held, `close` sees all of them answered, or none.
        let _pending = self.pending.lock();
        together.iter().for_each(|proposal| proposal.answer(outcome));
        self.answered.send(());
    }

    /// Forgets the `failed` proposals.
    pub(crate) fn abandon(&self, failed: &[Arc<SettingsProposal>]) {
        let failed: BTreeSet<_> = failed.iter().map(Arc::as_ptr).collect_tree();
        self.forget(|proposal| failed.contains(&Arc::as_ptr(proposal)));
    }

    fn forget(&self, is_over: impl Fn(&Arc<SettingsProposal>) -> bool) -> bool {
        let mut count = 0;
        self.pending.lock().retain(|_, pending| {
            count += pending.extract_if(.., |(proposal, _)| is_over(proposal)).count();
            !pending.is_empty()
        });
        count > 0
    }
}

impl Cluster {
    /// Whether `map` names this process as a member, and is therefore later than all that the node had on its disk. A gateway
    /// has no disk.
    pub(crate) fn is_known_to(&self, map: &Metadata) -> bool {
        if self.is_gateway() {
            return map.is_founded();
        }
        let known = map.members.get(&self.me()).map(|member| member.incarnation);
        known.is_some() && known == self.incarnation()
    }

    /// Whether this node's `map` is the cluster's, and not one from its disk or from before it was cut off.
    pub(crate) fn is_up_to_date(&self, map: &Metadata) -> bool {
        self.has_lease() && self.is_known_to(map)
    }

    /// Has all members agree on `settings`.
    pub(crate) fn propose_settings(&self, settings: Settings) -> Arc<SettingsProposal> {
        self.propose(settings, None)
    }

    /// The same for `settings` that a command has applied at this node.
    pub(crate) fn propose_applied(&self, settings: Settings, edit: Option<Edit>) -> Arc<SettingsProposal> {
        let mut pending = self.open.pending.lock();
        let proposal = self.propose(settings, edit);
        for (at, (setting, _)) in proposal.settings.iter().enumerate() {
            pending.entry(setting.clone()).or_default().push((Arc::clone(&proposal), at));
        }
        *self.latest_proposal.lock() = Arc::downgrade(&proposal);
        proposal
    }

    /// The same for settings that are not applied yet, with the `edit` of a user.
    pub(crate) fn propose(&self, settings: Settings, edit: Option<Edit>) -> Arc<SettingsProposal> {
        let proposal = Arc::new(SettingsProposal {
            settings,
            since_ns: self.now_ns(),
            edit,
            number: OnceLock::new(),
            answer: Mutex::default(),
            waker: AtomicWaker::new(),
        });
        self.settings_proposals.send(Arc::clone(&proposal));
        proposal
    }

    /// Whether a client has changed a setting at this node that may yet be undone, as the cluster has not agreed on it.
    pub(crate) fn has_open_change(&self) -> bool {
        self.latest_proposal.lock().upgrade().is_some_and(|latest| latest.answer.lock().is_none())
    }

    /// [Proposes](Cluster::propose_settings) settings, and waits for the outcome, but not until other nodes have applied them.
    pub(crate) async fn agree_on(&self, settings: Settings) -> Option<Outcome> {
        let asked = self.propose_settings(settings);
        std::future::poll_fn(|task| asked.poll(task)).await
    }
}

//! What protects the links between nodes, also while that changes: the secrets and TLS.
//!
//! Nodes change one at a time, so for a while each has to get along with the others as they were. For secrets the operator
//! says how long: `cluster-secret-previous`. For `tls-cluster` the map does: a member is marked there once all its links are
//! encrypted, and only members without that mark may have plain links with a node that wants TLS.
//!
//! With `tls-cluster auto`, a gateway has no wish of its own, and follows the members. These still admit its plain links, as
//! gateways of earlier releases cannot follow.

use crate::cluster::gateways::is_gateway;
use crate::cluster::key::{Family, Key};
use crate::cluster::link::{Sender, Steering, Terms, Tls};
use crate::cluster::metadata::{Metadata, NodeId, Setting, Settings};
use crate::config::{Config, id};
use crate::ordered::VecSet;
use crate::state::State;
use parking_lot::{Mutex, RwLock};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

/// The value of `cluster-secret-previous` in a cluster that has had no secret.
const NO_SECRET: &str = "none";

/// The links of this node, and what it needs for peers that differ from it.
#[derive(Default)]
pub(crate) struct Protection {
    /// The setup for peers that want TLS, whether or not this node does. A member needs a certificate for that.
    pub(crate) optional_tls: RwLock<Option<Tls>>,
    /// Whether this is a gateway that follows its members, and they want TLS.
    is_following_tls: AtomicBool,
    /// The other members without a [`mark`].
    unmarked: RwLock<VecSet<NodeId>>,
    links: Mutex<Vec<OpenLink>>,
}

/// A link, as any thread sees it.
#[derive(Clone)]
pub(crate) struct OpenLink {
    pub(crate) name: u64,
    /// Whether this node has opened it.
    pub(crate) is_ours: bool,
    pub(crate) sender: Sender,
    pub(crate) steering: Steering,
}

impl OpenLink {
    pub(crate) fn node(&self) -> NodeId {
        self.sender.peer().node
    }
}

impl Protection {
    pub(crate) fn add(&self, link: OpenLink) {
        self.links.lock().push(link);
    }

    /// The links that have not ended. The others are forgotten.
    pub(crate) fn links(&self) -> Vec<OpenLink> {
        let mut links = self.links.lock();
        links.retain(|link| !link.steering.has_ended());
        links.clone()
    }

    /// Takes the marks from `map`, which may be the one on disk: a node needs them to get back into its cluster.
    pub(crate) fn note_map(&self, map: &Metadata, me: NodeId) {
        let others = map.members.keys().copied().filter(|node| *node != me);
        *self.unmarked.write() = others.filter(|node| !is_marked(map, *node)).collect();
    }

    /// The setup of a gateway that follows its members, if they want TLS.
    pub(super) fn followed_tls(&self) -> Option<Tls> {
        self.optional_tls.read().clone().filter(|_| self.is_following_tls.load(Relaxed))
    }

    /// The members that may have plain links with this node in spite of `tls-cluster`.
    pub(crate) fn unmarked(&self) -> VecSet<NodeId> {
        self.unmarked.read().clone()
    }
}

/// The shared setting which says that `node` needs no plain links.
pub(crate) fn mark(node: NodeId) -> Setting {
    Key::TlsMark(node).setting()
}

pub(crate) fn is_marked(map: &Metadata, node: NodeId) -> bool {
    map.value(Key::TlsMark(node)).is_some()
}

/// The settings that remove the marks of former members.
pub(crate) fn stale_marks(map: &Metadata) -> Settings {
    map.of_former_members(Family::TlsMark).collect()
}

/// Whether all links need TLS, with a certificate at both ends.
pub(crate) fn requires_certificates(config: &Config) -> bool {
    config.choice(id::TLS_CLUSTER) == "yes"
}

/// The present secret, then the previous one if there is one. Either is empty if it stands for having none.
pub(crate) fn secrets(config: &Config) -> Vec<Vec<u8>> {
    let mut secrets = vec![config.text(id::CLUSTER_SECRET).as_bytes().to_vec()];
    match &*config.text(id::CLUSTER_SECRET_PREVIOUS) {
        "" => {}
        NO_SECRET => secrets.push(Vec::new()),
        previous => secrets.push(previous.into()),
    }
    secrets.dedup();
    secrets
}

impl State {
    /// Tells this gateway whether its members want TLS.
    pub(crate) fn follow_tls(&self, is_wanted: bool) {
        let follows = is_wanted && self.config.choice(id::TLS_CLUSTER) == "auto";
        self.cluster.protection.is_following_tls.store(follows, Relaxed);
    }

    /// The terms that this node wants for its links.
    pub(crate) fn wanted_terms(&self) -> Terms {
        Terms { secret: secrets(&self.config).swap_remove(0), is_encrypted: self.cluster.tls().is_some() }
    }

    /// Why `link` would be refused if it were opened now, if it would.
    pub(crate) fn objection_to(&self, link: &OpenLink) -> Option<&'static str> {
        let terms = link.steering.terms();
        if !secrets(&self.config).contains(&terms.secret) {
            return Some("it has proved neither cluster-secret nor cluster-secret-previous");
        }
        let has_gateway = self.cluster.is_gateway() || is_gateway(link.node());
        let needs_tls = self.cluster.tls().is_some()
            && (!has_gateway || requires_certificates(&self.config))
            && !self.cluster.protection.unmarked.read().contains(&link.node());
        (needs_tls && !terms.is_encrypted)
            .then_some("they are not encrypted, and this node needs TLS (tls-cluster)")
    }
}

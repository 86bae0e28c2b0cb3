//! Chooses the way of a command or a transaction through a cluster. Pure.
//!
//! `single.rs` and `transaction.rs` describe a request as a [`Shape`], and carry out the [`Way`]. ARCHITECTURE.md has the table of ways,
//! with what each falls back to. A new way must replace one.

use crate::state::cluster::Route;

/// What the choice depends on, besides the nodes that serve the keys.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Shape {
    pub(super) span: Span,
    pub(super) needs: Needs,
    /// Another node has forwarded it.
    pub(super) is_from_peer: bool,
    /// It has to wait for its turn among the forwarded requests of its pipeline (`order.rs`).
    pub(super) is_deferred: bool,
    /// This node's replicas may answer it (`leased.rs`, `copies.rs`).
    pub(super) fits_replica: bool,
    /// Its client wants to be sent to the node of its keys.
    pub(super) is_redirected: bool,
    /// It has an argument that replicas must get ahead of it.
    pub(super) is_staged: bool,
}

/// How a request uses its partitions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Span {
    /// It has only one.
    #[default]
    One,
    /// It reads key by key, as MGET does, and can be repeated if its parts do not show one instant.
    BulkRead,
    /// It is a WATCH of several keys.
    Watch,
    /// It uses several at one instant, and one node can run it if it serves them all.
    Joint,
    /// The same, but replicas answer reads too. It must not see a write that their readers cannot see yet.
    JointRead,
    /// It changes several at one instant, and their replicas must get all changes or none.
    JointWrite,
}

/// What a request needs in order to run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Needs {
    /// Only its keys.
    #[default]
    Keys,
    /// Its keys, and its client's node, so it cannot be forwarded.
    OwnNode,
    /// A coordinator, wherever its keys are.
    Coordinator,
    /// No data, although it has partitions, as SSUBSCRIBE.
    Nothing,
}

/// What happens to a request. The last three do not run it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Way {
    /// It runs now, at this node.
    InPlace,
    /// It runs now, on this node's replicas.
    OnReplica,
    /// It goes to one primary, which may be this node.
    Forwarded,
    /// Each primary gets a part with its own keys.
    Split,
    /// This node coordinates a distributed transaction.
    Distributed,
    /// It is placed again later.
    Later,
    /// Its client is told which node to ask.
    Redirected,
    /// The node that has forwarded it must place it again.
    Refused,
}

/// The way of a request whose partitions have this `route`.
#[inline(always)]
pub(super) fn choose(shape: Shape, route: Route) -> Way {
    if shape.is_from_peer {
        return match route {
            Route::Here => Way::InPlace,
            Route::Reserved => Way::Later,
            _ if shape.fits_replica => Way::OnReplica,
            Route::At(_) | Route::Nowhere | Route::Scattered => Way::Refused,
        };
    }
    if shape.is_deferred {
        return match (shape.needs, shape.span) {
            (Needs::Keys, Span::One) => Way::Forwarded,
            (Needs::Keys, Span::BulkRead) => Way::Split,
            _ => Way::Distributed,
        };
    }
    if shape.fits_replica && shape.needs != Needs::Coordinator {
        return Way::OnReplica;
    }
    match (shape.needs, shape.span, route) {
        (Needs::Coordinator, ..) | (Needs::Keys | Needs::OwnNode, Span::JointWrite, _) => Way::Distributed,
        (.., Route::Reserved) => Way::Later,
        // Only forwarding stages arguments.
        (Needs::Keys, Span::One, Route::Here) if shape.is_staged => Way::Forwarded,
        (.., Route::Here) => Way::InPlace,
        (.., Route::At(_)) if shape.is_redirected => Way::Redirected,
        (Needs::Nothing, ..) => Way::InPlace,
        (Needs::OwnNode, ..) => Way::Distributed,
        (_, Span::One, _) | (_, Span::Joint, Route::At(_)) => Way::Forwarded,
        // These are split even if one node serves all keys: only a split read is validated, and each partition has its own watches.
        (_, Span::BulkRead | Span::Watch, _) => Way::Split,
        // A joint read is not forwarded even to a single node. That would refuse it whenever a write is on its way to a
        // replica, and the rest of the pipeline with it.
        (_, Span::Joint | Span::JointRead, _) => Way::Distributed,
    }
}

#[cfg(test)]
mod tests {
    use super::Way::*;
    use super::*;

    #[test]
    fn each_shape_has_its_way_on_each_route() {
        let routes = [Route::Here, Route::At(2), Route::Scattered, Route::Nowhere, Route::Reserved];
        let plain = Shape::default();
        let spanning = |span| Shape { span, ..plain };
        let needing = |needs| Shape { needs, ..plain };
        let bulk_read = spanning(Span::BulkRead);
        let joint_write = spanning(Span::JointWrite);
        let table = [
            (plain, [InPlace, Forwarded, Forwarded, Forwarded, Later]),
            (bulk_read, [InPlace, Split, Split, Split, Later]),
            (spanning(Span::Watch), [InPlace, Split, Split, Split, Later]),
            (spanning(Span::Joint), [InPlace, Forwarded, Distributed, Distributed, Later]),
            (spanning(Span::JointRead), [InPlace, Distributed, Distributed, Distributed, Later]),
            (joint_write, [Distributed; 5]),
            (needing(Needs::OwnNode), [InPlace, Distributed, Distributed, Distributed, Later]),
            (needing(Needs::Coordinator), [Distributed; 5]),
            (needing(Needs::Nothing), [InPlace, InPlace, InPlace, InPlace, Later]),
            (Shape { needs: Needs::Nothing, ..joint_write }, [InPlace, InPlace, InPlace, InPlace, Later]),
            (Shape { is_staged: true, ..plain }, [Forwarded, Forwarded, Forwarded, Forwarded, Later]),
            (
                Shape { is_staged: true, ..needing(Needs::OwnNode) },
                [InPlace, Distributed, Distributed, Distributed, Later],
            ),
            (Shape { is_redirected: true, ..bulk_read }, [InPlace, Redirected, Split, Split, Later]),
            (Shape { is_redirected: true, ..joint_write }, [Distributed; 5]),
            (Shape { fits_replica: true, ..joint_write }, [OnReplica; 5]),
            (Shape { fits_replica: true, ..needing(Needs::Coordinator) }, [Distributed; 5]),
            (Shape { is_deferred: true, fits_replica: true, ..plain }, [Forwarded; 5]),
            (Shape { is_deferred: true, ..bulk_read }, [Split; 5]),
            (Shape { is_deferred: true, ..needing(Needs::Coordinator) }, [Distributed; 5]),
            (Shape { is_deferred: true, ..spanning(Span::Joint) }, [Distributed; 5]),
            (Shape { is_from_peer: true, ..joint_write }, [InPlace, Refused, Refused, Refused, Later]),
            (
                Shape { is_from_peer: true, fits_replica: true, ..plain },
                [InPlace, OnReplica, OnReplica, OnReplica, Later],
            ),
        ];
        for (shape, ways) in table {
            assert_eq!(routes.map(|route| choose(shape, route)), ways, "{shape:?}");
        }
    }
}

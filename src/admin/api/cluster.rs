//! The members, the partitions and the regions.

use super::{Answer, shown};
use crate::admin::members::{self, Condition};
use crate::admin::session::{Session, bytes, items, pairs, text};
use crate::cluster::metadata::{Assignment, Member, NodeId, PARTITIONS};
use crate::command::cluster::catching_up::{self, Wait};
use crate::command::cluster::health::Health;
use crate::config::id;
use crate::ordered::{ColdSort, VecSet};
use crate::state::State;
use crate::state::cluster::syncs::{self, Left, Progress};
use crate::state::replication::catch_up::Cause;
use axum::{Extension, Json};
use serde::Serialize;
use serde_json::{Value, json};
use shoal_protocol::resp::Reply;

pub(super) const LIST_REGIONS: [&str; 3] = ["CLUSTER", "REGION", "LIST"];

/// A partition; nodes are named by their places in `nodes`.
#[derive(Serialize)]
struct Partition {
    /// The node that serves it, if any does.
    primary: Option<usize>,
    /// The nodes that run and have all of it, with the primary.
    copies: Vec<usize>,
    /// The nodes that are being given a copy.
    joining: Vec<usize>,
    /// The node to which it is being handed over.
    moving_to: Option<usize>,
}

/// GET /api/cluster. It asks no other node, so it answers at once while they fail.
pub(super) async fn show(Extension(session): Extension<Session>) -> Answer {
    session.require(&["CLUSTER", "STATUS"])?;
    let state = session.state();
    let mut answer = if state.cluster.is_on() { of_cluster(state) } else { of_lone_node(state) };
    answer["not_ready"] = json!(state.readiness().err().map(|why| why.to_string()));
    answer["keeps_data"] = state.keeps_data().into();
    Ok(Json(answer))
}

fn of_lone_node(state: &State) -> Value {
    let partition = json!(Partition { primary: Some(0), copies: vec![0], joining: vec![], moving_to: None });
    json!({
        "id": null,
        "copies": 1,
        "degraded": 0,
        "unserved": 0,
        "moving": 0,
        "pinned": 0,
        "failovers": 0,
        "full_syncs": by_cause([0; Cause::ALL.len()]),
        "nodes": [{
            "id": null,
            "address": null,
            "zone": &*state.config.text(id::AVAILABILITY_ZONE),
            "state": "up",
            "is_self": true,
            "leads": false,
            "votes": false,
            "serves": PARTITIONS,
            "copies": 0,
            "disk": disk(state, state.cluster.me()),
            "catching_up": null,
            "waited_for": null,
        }],
        "gateways": [],
        "partitions": vec![partition; PARTITIONS],
    })
}

fn of_cluster(state: &State) -> Value {
    let (cluster, health) = (&state.cluster, Health::of(&state.cluster));
    let (map, doubted) = (&*health.map, cluster.doubted());
    let mut members: Vec<&Member> = map.members.values().collect();
    members.cold_sort_by_key(|member| (&member.host, member.port, !map.is_up(member.id)));
    let progress = catching_up::progress(state, &health);
    let place = |node: &NodeId| members.iter().position(|member| member.id == *node);
    let partition = |assignment: &Assignment| Partition {
        primary: health.server(assignment).as_ref().and_then(place),
        copies: assignment.in_sync.iter().filter(|node| health.is_up(**node)).filter_map(place).collect(),
        joining: assignment.joining.iter().filter_map(place).collect(),
        moving_to: assignment.hand_over.as_ref().and_then(place),
    };
    json!({
        "id": format!("{:016x}", map.cluster),
        "copies": map.copies,
        "degraded": health.degraded(),
        "unserved": health.unserved(),
        "moving": map.moving(),
        "pinned": map.pins.len(),
        "failovers": cluster.failovers(),
        "full_syncs": by_cause(progress.full_syncs),
        "nodes": members.iter().map(|member| node(state, &health, &doubted, &progress, member)).collect::<Vec<_>>(),
        "gateways": cluster.gateways.profiles(cluster.now_ns()),
        "partitions": map.partitions.iter().map(partition).collect::<Vec<_>>(),
    })
}

fn node(
    state: &State,
    health: &Health,
    doubted: &VecSet<NodeId>,
    progress: &Progress,
    member: &Member,
) -> Value {
    let (map, id) = (&*health.map, member.id);
    let count = |counts: &dyn Fn(&Assignment) -> bool| map.partitions.iter().filter(|a| counts(a)).count();
    json!({
        "id": format!("{id:016x}"),
        "address": member.address(),
        "zone": member.zone,
        "state": Condition::of(health, doubted, member).name(),
        "is_self": id == state.cluster.me(),
        "leads": health.leader == Some(id),
        "votes": health.voters.nodes.contains(&id),
        "serves": count(&|a| health.server(a) == Some(id)),
        "copies": count(&|a| a.replicas().contains(&id)),
        "disk": disk(state, id),
        "catching_up": progress.left.get(&id).map(left_to_do),
        "waited_for": Wait::of(state, health, id),
    })
}

fn left_to_do(left: &Left) -> Value {
    json!({
        "copies": left.copies(),
        "keys": left.keys,
        "comparing": left.comparing,
        "full_syncs": by_cause(left.full.map(|count| count as u64)),
    })
}

fn by_cause(counts: [u64; Cause::ALL.len()]) -> Value {
    Cause::ALL.into_iter().map(syncs::label).zip(counts).collect()
}

fn disk(state: &State, node: NodeId) -> Option<Value> {
    let storage = members::storage(state, node)?;
    Some(json!({
        "free_bytes": storage.free_bytes,
        "appendfsync": storage.appendfsync,
        "save": storage.save,
        "saved": storage.saved_s,
        "has_save_failed": storage.has_save_failed,
        "failure": storage.failure,
    }))
}

/// GET /api/regions
pub(super) async fn regions(Extension(session): Extension<Session>) -> Answer {
    let value = |reply: &Reply| match reply {
        Reply::Int(number) => json!(number),
        Reply::Null => Value::Null,
        other => shown(bytes(other)).into(),
    };
    let reply = session.run(&LIST_REGIONS).await?;
    let describe =
        |region| pairs(region).map(|(name, own)| (text(bytes(name)), value(own))).collect::<Value>();
    Ok(Json(json!({ "regions": items(&reply).iter().map(describe).collect::<Value>() })))
}

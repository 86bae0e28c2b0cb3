//! Replication as seen by Redis commands. In Shoal, no node is a replica as a whole: each node reports itself
//! as a primary, and the nodes that hold copies of its partitions as its replicas. The cluster manages the
//! copies; these commands do not change them.

use super::import::{self, replicaof};
use crate::cluster::metadata::NodeId;
use crate::command::server::followers::awaits_feeds;
use crate::engine::client::Waiting;
use crate::engine::client::job::{BackgroundJob, WaitRequest};
use crate::engine::error::{self, CmdError};
use crate::engine::parse;
use crate::engine::run::blocking::{self, Nothing, Timeout};
use crate::engine::table::command::{Command, Cx, Group, category, command, flag, flags};
use crate::engine::table::facts::Fact;
use crate::engine::table::facts::InProxy;
use crate::engine::table::inspect::Inspect;
use crate::ordered::ColdSort;
use crate::state::cluster::announced::{Addresses, Approach};
use crate::state::export::{Feed, Phase};
use crate::state::replication::ReplicationStream;
use shoal_protocol::resp::Args;
use std::sync::Arc;
use std::time::Duration;

const REPLICAOF: crate::engine::table::command::Flags =
    flags([flag::ADMIN, flag::NOSCRIPT, flag::STALE, flag::NO_ASYNC_LOADING]);

/// The commands of this family.
pub(crate) const COMMANDS: &[Command] = &[
    command("failover", -1, Group::Server, failover)
        .flags(flags([flag::ADMIN, flag::NOSCRIPT, flag::STALE]))
        .doc(
            "6.2.0",
            "[TO host port [FORCE]] [ABORT] [TIMEOUT milliseconds]",
            "Refuses: there are no replicas to hand over to.",
        ),
    command("replicaof", 3, Group::Server, replicaof).inspect(&Inspect::NAMING_HOST).flags(REPLICAOF).doc(
        "5.0.0",
        "<host port | NO ONE>",
        "Follows a Redis, a Valkey or another Shoal, whose data replaces all keys, or cuts over.",
    ),
    command("role", 1, Group::Server, role)
        .fact(Fact::OfSentinel)
        .fact(Fact::RunsOnEach)
        .flags(flags([flag::NOSCRIPT, flag::LOADING, flag::STALE, flag::FAST, flag::WHOLE]))
        .categories(category::ADMIN.or(category::DANGEROUS))
        .doc("2.8.12", "", "Returns the replication role."),
    command("slaveof", 3, Group::Server, replicaof)
        .inspect(&Inspect::NAMING_HOST)
        .flags(REPLICAOF)
        .deprecated("5.0.0", "`REPLICAOF`")
        .doc(
            "1.0.0",
            "<host port | NO ONE>",
            "Follows a Redis, a Valkey or another Shoal, whose data replaces all keys, or cuts over.",
        ),
    command("wait", 3, Group::Generic, wait)
        .in_proxy(InProxy::Refused("connections to the servers are shared"))
        .flags(flag::BLOCKING)
        .categories(category::CONNECTION)
        .tips(&["request_policy:all_shards", "response_policy:agg_min"])
        .doc(
            "3.0.0",
            "numreplicas timeout",
            "Blocks until so many replicas have all earlier writes of the connection, or the time is up.",
        ),
    command("waitaof", 4, Group::Generic, waitaof)
        .in_proxy(InProxy::Refused("connections to the servers are shared"))
        .flags(flag::BLOCKING)
        .categories(category::CONNECTION)
        .tips(&["request_policy:all_shards", "response_policy:agg_min"])
        .doc(
            "7.2.0",
            "numlocal numreplicas timeout",
            "Blocks until all earlier writes of the connection are on so many disks, or the time is up.",
        ),
];

/// A node that holds copies of partitions served by this node.
pub struct Follower {
    /// The id of the node.
    pub(crate) node: NodeId,
    /// The replication stream to the node.
    pub(crate) stream: Arc<ReplicationStream>,
    /// Number of partitions whose copy is complete.
    pub(crate) in_sync: usize,
    /// Number of partitions that are being copied.
    pub(crate) joining: usize,
}

/// The nodes that hold copies of partitions served by this node. Visits all partitions.
pub(crate) fn followers(cx: &mut Cx) -> Vec<Follower> {
    let mut all: Vec<Follower> = Vec::new();
    if !cx.state.cluster.is_on() {
        return all;
    }
    cx.keys.look_at_each(|partition| {
        let replicas = partition.replication.as_ref().map_or(&[][..], |own| &own.replicas);
        for replica in replicas {
            let at = all.iter().position(|known| Arc::ptr_eq(&known.stream, &replica.stream)).unwrap_or_else(
                || {
                    let (node, stream) = (replica.stream.node, Arc::clone(&replica.stream));
                    all.push(Follower { node, stream, in_sync: 0, joining: 0 });
                    all.len() - 1
                },
            );
            all[at].in_sync += usize::from(replica.in_sync);
            all[at].joining += usize::from(!replica.in_sync);
        }
    });
    all.cold_sort_by_key(|follower| follower.node);
    all
}

/// The minimum number of in-sync replicas over all partitions of this node.
fn copies(cx: &mut Cx) -> usize {
    let mut fewest = None;
    cx.keys.look_at_each(|partition| {
        let replicas = partition.replication.as_ref().map_or(&[][..], |own| &own.replicas);
        let copies = replicas.iter().filter(|replica| replica.in_sync && !replica.stream.is_broken()).count();
        fewest = Some(fewest.map_or(copies, |fewest: usize| fewest.min(copies)));
    });
    fewest.unwrap_or(0)
}

/// A follower, described like a replica in Redis.
pub struct Replica {
    /// The host for clients.
    pub(crate) host: String,
    /// The port for RESP.
    pub(crate) port: u16,
    /// Whether its copies of all partitions are complete.
    pub(crate) is_online: bool,
    /// Number of records it has received, on the same scale as [`offset`].
    pub(crate) offset: u64,
    /// Whether it has not yet acknowledged all records.
    pub(crate) is_behind: bool,
}

/// The nodes that hold copies of partitions served by this node, described like replicas in Redis. Their
/// number is limited to the copies that every key has, because clients use it as the argument of WAIT. Empty
/// if the cluster presents itself as a single server: a client that connected to such a replica would find a
/// master that has this node as its replica.
pub(crate) fn replicas(cx: &mut Cx) -> Vec<Replica> {
    if !super::is_shown(cx.state) {
        return Vec::new();
    }
    let copies = copies(cx);
    let mut followers = followers(cx);
    followers.retain(|follower| !follower.stream.is_broken());
    // Each follower receives a stream of its own, so only the number of missing records is comparable.
    let most = followers
        .iter()
        .map(|follower| follower.stream.sum_over_lanes(ReplicationStream::end))
        .max()
        .unwrap_or(0);
    let map = cx.state.cluster.map();
    let known = followers.iter().filter_map(|follower| Some((follower, map.members.get(&follower.node)?)));
    let addresses = Addresses { state: cx.state, map: &map, approach: Approach::of(&cx.client.shared) };
    let replica = |(follower, member): (&Follower, &crate::cluster::metadata::Member)| {
        let behind = follower.stream.sum_over_lanes(ReplicationStream::behind);
        let (host, port) = addresses.of(member);
        Replica {
            host,
            port,
            is_online: follower.joining == 0,
            offset: most - behind.min(most),
            is_behind: behind > 0,
        }
    };
    let mut replicas: Vec<Replica> = known.map(replica).collect();
    replicas.cold_sort_by_key(|replica| !replica.is_online);
    replicas.truncate(copies);
    replicas
}

/// The replication offset of this node. Its difference from a replica's offset is the number of records that
/// the replica is missing.
pub(crate) fn offset(replicas: &[Replica]) -> u64 {
    replicas.iter().map(|replica| replica.offset).max().unwrap_or(0)
}

/// The [`replicas`] and the servers that have sent PSYNC to this node, each with the seconds since it was heard, and the
/// offset of one that lacks nothing. Each has a stream of its own, so offsets count back from the end of the longest.
pub(crate) fn replicas_and_followers(cx: &mut Cx) -> (u64, Vec<(Replica, u64)>) {
    let (nodes, now_ns) = (replicas(cx), cx.state.cluster.now_ns());
    let (feeds, of_nodes) = (cx.state.exports.connected(), offset(&nodes));
    let longest = |feeds: &[Arc<Feed>]| feeds.iter().map(|feed| feed.status().goal(now_ns)).max();
    let end = longest(&feeds).or_else(|| longest(&cx.state.exports.feeds.lock())).unwrap_or(of_nodes);
    let nodes = nodes.into_iter().map(|node| {
        // A node that acknowledges nothing for more than a second is disconnected.
        let silent_s = node.is_behind.into();
        (Replica { offset: end.saturating_sub(of_nodes - node.offset), ..node }, silent_s)
    });
    let followers = feeds.iter().map(|feed| {
        let status = feed.status();
        let (behind, is_online) = (status.bytes_behind(now_ns), status.phase == Phase::Online);
        let (host, port, offset) = (feed.host.clone(), feed.port, end.saturating_sub(behind));
        let silence = Duration::from_nanos(now_ns.saturating_sub(status.heard_ns));
        (Replica { host, port, is_online, offset, is_behind: behind > 0 }, silence.as_secs())
    });
    (end, nodes.chain(followers).collect())
}

/// ROLE
fn role(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    if super::sentinel::port::is_used_by(cx.client) {
        super::sentinel::write_role(cx);
        return Ok(());
    }
    if let Some((plan, progress)) = cx.state.import_progress() {
        import::write_role(cx.out, &plan, &progress);
        return Ok(());
    }
    if awaits_feeds(cx, args) {
        return Ok(());
    }
    let (offset, replicas) = replicas_and_followers(cx);
    cx.out.array(3);
    cx.out.bulk(b"master");
    cx.out.int(offset as i64);
    cx.out.array(replicas.len());
    for (replica, _) in replicas {
        cx.out.array(3);
        cx.out.bulk(replica.host.as_bytes());
        cx.out.bulk_int(replica.port.into());
        cx.out.bulk_int(replica.offset as i64);
    }
    Ok(())
}

/// FAILOVER [TO host port [FORCE]] [ABORT] [TIMEOUT milliseconds]
fn failover(_: &mut Cx, args: Args) -> Result<(), CmdError> {
    let (mut at, mut abort, mut other) = (1, false, false);
    while let Some(option) = args.get(at) {
        match &*option.to_ascii_lowercase() {
            b"to" if at + 2 < args.len() => {
                parse::int(&args[at + 2])?;
                at += 2;
                other = true;
            }
            b"timeout" if at + 1 < args.len() => {
                if parse::int(&args[at + 1])? <= 0 {
                    return Err(CmdError::new("ERR FAILOVER timeout must be greater than 0"));
                }
                at += 1;
                other = true;
            }
            b"force" => other = true,
            b"abort" => abort = true,
            _ => return Err(error::SYNTAX),
        }
        at += 1;
    }
    match (abort, other) {
        (true, true) => Err(error::SYNTAX),
        (true, false) => Err(CmdError::new("ERR No failover in progress.")),
        _ => Err(CmdError::new("ERR FAILOVER requires connected replicas.")),
    }
}

/// WAIT numreplicas timeout
fn wait(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let replicas = parse::int(&args[1])?;
    let timeout = blocking::timeout_ms(args, 2)?;
    let is_copied = cx.state.cluster.is_on() || !cx.state.exports.feeds.lock().is_empty();
    if is_copied && cx.client.request.waiting == Waiting::Allowed {
        // The code that counts the replicas also replies after the timeout.
        blocking::wait(cx, args, std::iter::empty(), Timeout::NEVER, Nothing::Zero);
        let wanted = usize::try_from(replicas).unwrap_or(0);
        cx.client.request.errand =
            Some(BackgroundJob::Count(WaitRequest { wanted, deadline: timeout.deadline() }));
    } else if replicas <= 0 {
        cx.out.int(0);
    } else {
        blocking::wait(cx, args, std::iter::empty(), timeout, Nothing::Zero);
    }
    Ok(())
}

/// WAITAOF numlocal numreplicas timeout
fn waitaof(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let local = Some(parse::int(&args[1])?).filter(|local| (0..=1).contains(local));
    let local = local.ok_or(CmdError::new("ERR value is out of range, value must between 0 and 1"))?;
    let replicas = parse::non_negative(&args[2])?;
    let timeout = blocking::timeout_ms(args, 3)?;
    if local > 0 && !super::disks::has_log(cx.state) {
        return Err(CmdError::new(
            "ERR WAITAOF cannot be used when numlocal is set but appendonly is disabled.",
        ));
    }
    let (log, is_alone) = (&cx.state.log, !cx.state.cluster.is_on());
    if cx.client.request.waiting != Waiting::Allowed || is_alone && local == 0 && replicas == 0 {
        // Only this node's log is known without waiting.
        cx.out.array(2);
        cx.out.int((is_alone && log.is_complete() && log.has_synced(log.end())).into());
        cx.out.int(0);
        return Ok(());
    }
    // The code that counts the logs also replies after the timeout.
    blocking::wait(cx, args, std::iter::empty(), Timeout::NEVER, Nothing::Zeros);
    let request = WaitRequest { wanted: replicas, deadline: timeout.deadline() };
    cx.client.request.errand = Some(BackgroundJob::CountLogged(request, local > 0));
    Ok(())
}

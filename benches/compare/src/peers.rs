//! Three nodes beside setups that promise as much: keys spread over three primaries with replicas, any key at any
//! address, or a reply only once the replica has the write. Clients are on all nodes, and all processes count.

use crate::clusters::{filled, measure, meter};
use crate::cost::Meter;
use crate::load::Load;
use crate::nodes::{Cluster, Node};
use crate::proxy::twemproxy;
use crate::targets::Row;
use crate::valkey::Valkeys;
use crate::workload::{CONNECTIONS, Op, RESP, Workload};
use crate::{Failure, Options, contender};

const GET: Workload = Workload { name: "peers, GET", value: 1024, ..RESP };
const SET: Workload = Workload { name: "peers, SET of 1 KB", op: Op::Set, ..GET };
const GET_16: Workload = Workload { name: "peers, GET x16", pipeline: 16, ..GET };
const SET_16: Workload = Workload { name: "peers, SET x16", pipeline: 16, ..SET };
const MGET: Workload = Workload { name: "peers, MGET of 20", op: Op::GetMany(20), ..RESP };
const SET_AND_WAIT: Op = Op::Lines(&["SET @key @value1024", "WAIT 1 0"]);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Peer {
    /// Shoal gets the same cluster-aware client.
    Cluster,
    ClusterWithWait,
    /// Three proxies in front of three pairs.
    Twemproxy,
    PairWithWait,
}

const PEERS: [(Peer, &str, &[Workload]); 4] = [
    (Peer::Cluster, "Valkey Cluster, cluster-aware", &[GET, SET, GET_16, SET_16]),
    (Peer::ClusterWithWait, "Valkey Cluster with WAIT 1, cluster-aware", &[SET]),
    (Peer::Twemproxy, "twemproxy and Valkeys", &[GET, SET, GET_16, SET_16, MGET]),
    (Peer::PairWithWait, "Valkey with WAIT 1", &[SET]),
];

/// Measures the selected rows.
pub fn rows(options: &Options) -> Result<Vec<Row>, Failure> {
    let mut rows = Vec::new();
    for (peer, rival, workloads) in PEERS {
        let chosen =
            Vec::from_iter(workloads.iter().filter(|it| options.names(&format!("{} : {rival}", it.name))));
        if chosen.is_empty() {
            continue;
        }
        contender::pin(None);
        let cluster = Cluster::start(3, 2, &contender::all_cores(), options)?;
        let valkeys = match peer {
            Peer::Cluster | Peer::ClusterWithWait => Valkeys::cluster()?,
            Peer::Twemproxy => Valkeys::pairs(3)?,
            Peer::PairWithWait => Valkeys::pairs(1)?,
        };
        for workload in chosen {
            let mut ours = meter(&cluster, 3, workload)?;
            if matches!(peer, Peer::Cluster | Peer::ClusterWithWait) {
                let addrs = Vec::from_iter(cluster.nodes.iter().map(Node::addr));
                ours.load = Load::routed(&addrs, cluster.keys_by_node(workload.keys)?, CONNECTIONS)?;
            }
            rows.push(measure(rival, [theirs(peer, &valkeys, workload)?, ours], workload, options)?);
        }
    }
    Ok(rows)
}

fn theirs<'v>(peer: Peer, valkeys: &'v Valkeys, workload: &Workload) -> Result<Meter<'v>, Failure> {
    valkeys.flush()?;
    let addrs = valkeys.addrs();
    let routed = || -> Result<Load, Failure> {
        let keys = valkeys.fill_cluster(workload.keys, workload.value)?;
        // Shoal, too, begins without the keys that are to be written.
        if workload.op == Op::Set {
            valkeys.flush()?;
        }
        Ok(Load::routed(&addrs, keys, CONNECTIONS)?)
    };
    Ok(match peer {
        Peer::Cluster => valkeys.meter(routed()?),
        Peer::ClusterWithWait => valkeys.meter(routed()?.sending(SET_AND_WAIT)),
        Peer::PairWithWait => valkeys.meter(filled(&addrs, workload)?.sending(SET_AND_WAIT)),
        Peer::Twemproxy => {
            let start = || twemproxy(&addrs, workload.protocol, &contender::all_cores());
            let proxies = [start()?, start()?, start()?];
            let load = filled(&proxies.each_ref().map(|proxy| proxy.resp_addr()), workload)?;
            let cpu_ns = move || -> std::io::Result<u64> {
                proxies.iter().map(|proxy| contender::cpu_ns(proxy.pid())).chain([valkeys.cpu_ns()]).sum()
            };
            Meter { load, keys: None, cpu_ns: Box::new(cpu_ns) }
        }
    })
}

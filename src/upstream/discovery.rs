//! What a node of a Redis Cluster or a Sentinel is asked about the servers, and what its replies mean. Pure.

use crate::client::topology::{self, Shard};
use crate::client::{Address, ClientError};
use crate::config::to_bytes;
use crate::config::upstream::Settings;
use crate::ordered::ColdSort;
use shoal_protocol::resp::Reply;
use std::collections::HashMap;

/// The servers as one node or Sentinel sees them.
pub(super) struct View {
    pub shards: Vec<Shard>,
    /// A Sentinel's count of failovers, by which a view is known to be outdated; 0 in a cluster.
    pub epoch: u64,
    /// The ids of a cluster's nodes that have failed, but are still members.
    pub failed: Vec<String>,
}

/// The requests whose replies make a view.
pub(super) fn requests(settings: &Settings) -> [Vec<Vec<u8>>; 2] {
    let words = |words: &[&str]| words.iter().map(|word| to_bytes(word)).collect();
    match &settings.primary_name {
        // In this order, a new epoch never comes with an old address.
        Some(name) => ["MASTER", "GET-MASTER-ADDR-BY-NAME"].map(|verb| words(&["SENTINEL", verb, name])),
        None => ["NODES", "SLOTS"].map(|verb| words(&["CLUSTER", verb])),
    }
}

/// The view in the replies of the `teller`, or the reason why there is none.
pub(super) fn view(
    settings: &Settings,
    teller: &Address,
    [first, second]: [Reply; 2],
) -> Result<View, String> {
    match &settings.primary_name {
        Some(name) => of_sentinel(name, &first, second),
        None => of_cluster(teller, first, &second),
    }
}

fn of_sentinel(name: &str, fields: &Reply, primary: Reply) -> Result<View, String> {
    if matches!(primary, Reply::Null) {
        return Err(format!("the Sentinel knows no primary named '{name}'"));
    }
    let words: Vec<&str> = items(&primary).iter().filter_map(text).collect();
    let Some(address) = Address::parse(&words.join(":")) else {
        return Err(format!(
            "redis-sentinel needs a Sentinel, but {}",
            ClientError::unexpected("SENTINEL", primary)
        ));
    };
    let epoch = items(fields).as_chunks::<2>().0.iter().find(|field| text(&field[0]) == Some("config-epoch"));
    Ok(View {
        shards: vec![Shard { address, slots: Vec::from_iter(Some(0..=0)), ..Shard::default() }],
        epoch: epoch.and_then(|field| text(&field[1])?.parse().ok()).unwrap_or(0),
        failed: Vec::new(),
    })
}

/// CLUSTER NODES lists all nodes, but only CLUSTER SLOTS shows by which hosts clients are to reach them.
fn of_cluster(teller: &Address, nodes: Reply, slots: &Reply) -> Result<View, String> {
    let lines = text(&nodes).unwrap_or_default();
    let Some(mut shards) = topology::parse(lines, teller) else {
        let error = ClientError::unexpected("CLUSTER NODES", nodes);
        return Err(format!("redis-cluster needs CLUSTER NODES, but {error}"));
    };
    let names: HashMap<&str, &str> = lines.lines().filter_map(host_name).collect();
    let endpoints = items(slots).iter().flat_map(items).filter_map(|node| match items(node) {
        [Reply::Null, _, id, ..] => Some((text(id)?, &*teller.host)),
        [host, _, id, ..] => Some((text(id)?, text(host).filter(|host| !matches!(*host, "" | "?"))?)),
        _ => None,
    });
    let mut hosts: HashMap<&str, &str> = endpoints.collect();
    // The preference also holds for new nodes, which CLUSTER SLOTS leaves out.
    if hosts.iter().any(|(id, host)| names.get(id) == Some(host)) {
        hosts.extend(names);
    }
    for shard in &mut shards {
        let replicas = shard.replicas.iter_mut().map(|(id, address)| (&*id, address));
        for (id, address) in replicas.chain([(&shard.id, &mut shard.address)]) {
            let preferred = hosts.get(&**id).and_then(|host| Address::new(host, address.port));
            preferred.into_iter().for_each(|preferred| *address = preferred);
        }
        shard.replicas.cold_sort();
    }
    // All workers and nodes must agree on the order, as a cursor of SCAN refers to it.
    shards.cold_sort_by_key(|shard| (shard.slots.is_empty(), shard.address.clone()));
    Ok(View { shards, epoch: 0, failed: lines.lines().filter_map(failed_id).collect() })
}

/// The id in a line of CLUSTER NODES, if its node has failed.
fn failed_id(line: &str) -> Option<String> {
    let mut words = line.split(' ');
    let id = words.next()?;
    words.nth(1)?.split(',').any(|flag| flag == "fail").then(|| id.into())
}

/// The id and the host name in a line of CLUSTER NODES: `id ip:port@bus,name ...`.
fn host_name(line: &str) -> Option<(&str, &str)> {
    let mut words = line.split(' ');
    Some((words.next()?, words.next()?.split(',').nth(1).filter(|name| !name.is_empty())?))
}

/// The elements of an array or a set; none of any other reply.
pub(super) fn items(reply: &Reply) -> &[Reply] {
    if let Reply::Array(items) | Reply::Set(items) = reply { items } else { &[] }
}

/// The text of a reply that is a string.
pub(super) fn text(reply: &Reply) -> Option<&str> {
    let (Reply::Bulk(bytes) | Reply::Simple(bytes) | Reply::Verbatim(_, bytes)) = reply else { return None };
    std::str::from_utf8(bytes).ok()
}

//! The table of CLUSTER STATUS with the gateways.

use crate::command::server::info::human;
use crate::state::cluster::Cluster;

/// Writes the table, if there are gateways. Only members know more of them than their number.
pub(super) fn describe(cluster: &Cluster, text: &mut String) {
    let count = cluster.gateway_count();
    if count == 0 {
        return;
    }
    if cluster.is_gateway() {
        *text += &format!("\ngateways: {count}; each node lists them\n");
        return;
    }
    *text += &format!("\ngateways: {count}; they hold no data, and do not vote\n");
    let mut write_row = |[address, zone, version, memory, clients, requests]: [&str; 6]| {
        *text += &format!(
            "{address:<21}  {zone:<10}  {version:<8}  {memory:>10}  {clients:>10}  {requests:>10}\n"
        );
    };
    write_row(["gateway", "zone", "version", "memory", "clients", "requests/s"]);
    for it in cluster.gateways.profiles(cluster.now_ns()) {
        let zone = if it.zone.is_empty() { "-" } else { &it.zone };
        let (clients, requests) = (it.clients.to_string(), it.requests_per_s.to_string());
        write_row([&it.address, zone, &it.version, &human(it.used_bytes), &clients, &requests]);
    }
}

//! The text of the files that `shoal init` writes.

use super::plan::{Machine, Plan, Use};
use crate::text::words::quote;
use std::net::IpAddr;

pub(super) const PASSWORD_FILE: &str = "password";
/// The rule of conf/sessions.conf, which explains the patterns.
const TOMBSTONES: &str = "tombstone=1m keys=*:django.contrib.sessions.cache*,_session_id:*,spring:session:sessions:*,\
    sess:*,!sess:*:*,session:???????????????????????????????????????????,!session:*:*";

pub(super) struct Secrets {
    pub(super) cluster: String,
    pub(super) password: String,
}

/// The name and the text of each file.
pub(super) fn all(plan: &Plan, secrets: &Secrets) -> Vec<(String, String)> {
    let nodes = plan.nodes.iter().map(|node| (name_of_node(node), of_node(plan, node, secrets)));
    let zones = plan.zones();
    let gateways = zones.iter().map(|zone| (name_of_gateway(zone), of_gateway(plan, zone, secrets)));
    nodes.chain(gateways).chain([(PASSWORD_FILE.into(), format!("{}\n", secrets.password))]).collect()
}

pub(super) fn name_of_node(node: &Machine) -> String {
    format!("{}.conf", node.name)
}

pub(super) fn name_of_gateway(zone: &str) -> String {
    if zone.is_empty() { "gateway.conf".into() } else { format!("gateway-{zone}.conf") }
}

fn of_node(plan: &Plan, node: &Machine, secrets: &Secrets) -> String {
    let (host, port, zone) = (&node.address.host, node.address.port, zone_line(&node.zone));
    // A machine often takes its own name for an address on loopback.
    let bind = if host.parse::<IpAddr>().is_ok() || plan.is_trial() { host } else { "* -::*" };
    let (dir, admin) = match plan.trial_dir(node) {
        Some(dir) => (quote(dir.as_os_str().as_encoded_bytes()), ""),
        None => ("/var/lib/shoal".into(), "\n# Health checks, metrics and the dashboard.\nadmin-port 9121\n"),
    };
    format!(
        "# The node at {address}. This file holds secrets.

bind {bind}
port {port}
{zone}dir {dir}

# From here on, the files of all nodes are alike.
{joining}requirepass {password}
memcached-port 0
{admin}
# Two nodes have each key before its write is acknowledged.
copies 2
shutdown-timeout 120
maxmemory {memory}

{data}",
        address = node.address,
        joining = joining(plan, secrets),
        password = secrets.password,
        memory = quote(plan.memory().as_bytes()),
        data = data(plan),
    )
}

/// The lines that depend on what the cluster keeps.
fn data(plan: &Plan) -> String {
    if plan.uses.iter().eq(&[Use::Pages]) {
        return "# The least used keys make room for new ones, and none is saved to disk.\n\
                maxmemory-policy allkeys-adaptive\nsave \"\"\n"
            .into();
    }
    let mut text = String::from(
        "# A full node refuses writes, and keys outlive a stop of all nodes.\nmaxmemory-policy noeviction\nappendonly yes\n",
    );
    for purpose in &plan.uses {
        let db = plan.database(*purpose);
        let (why, line) = match purpose {
            Use::Sessions if plan.has_tombstones => (
                "For a minute after a logout, a slow request cannot bring the session back.",
                format!("cache sessions db={db} policy=noeviction {TOMBSTONES}"),
            ),
            Use::Sessions => {
                ("Sessions are never evicted.", format!("cache sessions db={db} policy=noeviction"))
            }
            Use::Pages => (
                "The least used pages make room for whatever is written.",
                format!("cache pages db={db} policy=allkeys-adaptive"),
            ),
            Use::Queues => (
                "One node serves all keys of a queue's database, as a single Redis would.",
                if db == 0 {
                    "sharded no".into()
                } else {
                    format!("cache queues db={db} policy=noeviction sharded=no")
                },
            ),
        };
        text += &format!("\n# {why}\n{line}\n");
    }
    text
}

fn of_gateway(plan: &Plan, zone: &str, secrets: &Secrets) -> String {
    format!(
        "# A gateway, for the machine of an application. It gets its users and caches from the cluster. This file holds a secret.

gateway yes
{zone}{joining}
# Only programs on this machine may connect. For clients of memcached, set its port to 11211.
bind 127.0.0.1 -::1
port {port}
memcached-port 0
",
        zone = zone_line(zone),
        joining = joining(plan, secrets),
        port = plan.gateway_port,
    )
}

fn zone_line(zone: &str) -> String {
    if zone.is_empty() { String::new() } else { format!("availability-zone {zone}\n") }
}

fn joining(plan: &Plan, secrets: &Secrets) -> String {
    let addresses = Vec::from_iter(plan.nodes.iter().map(|node| node.address.to_string()));
    format!("join {}\ncluster-secret {}\n", addresses.join(" "), secrets.cluster)
}

#[cfg(test)]
mod tests {
    #[test]
    fn sessions_get_the_rule_of_the_template() {
        let line = format!("\n# cache sessions {}\n", super::TOMBSTONES);
        assert!(include_str!("../../../conf/sessions.conf").contains(&line));
    }
}

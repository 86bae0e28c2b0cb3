//! What `shoal init` tells its user to do next.

use super::files::{PASSWORD_FILE, name_of_gateway, name_of_node};
use super::plan::{CLUSTER_PORT_OFFSET, Plan};
use crate::ordered::VecSet;
use crate::text::address::DEFAULT_PORT;

pub(super) fn of(plan: &Plan) -> String {
    let mut text =
        format!("The files are in {}. They hold secrets, so keep them private.\n\n", plan.dir.display());
    text += &if plan.is_trial() { starting_here(plan) } else { installing(plan) };
    let (first, port) = (&plan.nodes[0].address, plan.gateway_port);
    text += &format!(
        "\n3. Ask until the answer begins with `healthy`:\n     REDISCLI_AUTH=$(cat {PASSWORD_FILE}) shoal status {first}\n\n\
         4. Point the applications at their gateway. PASSWORD is in the file `{PASSWORD_FILE}`:\n"
    );
    for purpose in &plan.uses {
        text += &format!(
            "     {:<8}  redis://:PASSWORD@127.0.0.1:{port}/{}\n",
            purpose.name(),
            plan.database(*purpose)
        );
    }
    if port != DEFAULT_PORT {
        text += &format!(
            "\nPort {DEFAULT_PORT} is in use, so the gateway has port {port}. Name it in each command: redis-cli -p {port}\n"
        );
    }
    if plan.zones().len() == 1 && !plan.nodes[0].zone.is_empty() {
        text += "\nAll nodes are in one zone, so the cluster does not outlive the loss of that.\n";
    }
    if plan.zones().len() == 2 {
        text += "\nWith two zones, the loss of one can stop the cluster. Add a node with `witness yes` in a third.\n";
    }
    text
}

fn starting_here(plan: &Plan) -> String {
    let nodes: String =
        plan.nodes.iter().map(|node| format!("     shoal {} &\n", name_of_node(node))).collect();
    let gateway = name_of_gateway(&plan.nodes[0].zone);
    format!("1. In that directory, start the nodes:\n{nodes}\n2. Start a gateway:\n     shoal {gateway} &\n")
}

fn installing(plan: &Plan) -> String {
    let mut text = String::from("1. Install Shoal on each node's machine, and copy its file there:\n");
    for node in &plan.nodes {
        text += &format!("     {} to {}\n", name_of_node(node), node.address.host);
    }
    let ports =
        plan.nodes.iter().flat_map(|node| [node.address.port, node.address.port + CLUSTER_PORT_OFFSET]);
    let ports = Vec::from_iter(VecSet::from_iter(ports).iter().map(u16::to_string)).join(" and ");
    let gateways = Vec::from_iter(plan.zones().iter().map(|zone| name_of_gateway(zone))).join(" or ");
    text + &format!(
        "   With the Debian package, then run:\n     sudo install -m 600 -o shoal FILE /etc/shoal/shoal.conf\n     \
         sudo systemctl restart --no-block shoal\n   Without it, create /var/lib/shoal and run `shoal FILE`.\n   \
         Open the ports {ports} to the nodes and the applications' machines, and 9121 to administrators.\n\n\
         2. Do the same on each application's machine with {gateways}. Open no port there.\n   \
         On a machine that also has a node or a Redis, give the gateway another `port`.\n"
    )
}

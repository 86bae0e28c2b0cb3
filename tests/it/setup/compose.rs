//! The cluster of `conf/compose.yaml`, without Docker: each service runs its command with the configuration of the
//! `Dockerfile` in a network namespace, and finds the others by name, as in a container.

use std::fs;
use std::net::SocketAddr;
use std::process::Command;

use shoal_testkit::network::{NODES, Network};
use shoal_testkit::{Server, TempDir, Value};

use crate::harness::BINARY;
use crate::harness::cluster::Cluster;
use crate::harness::network::PORT;

/// The name and the arguments of each service.
fn services() -> Vec<(&'static str, Vec<&'static str>)> {
    let (_, services) =
        include_str!("../../../conf/compose.yaml").split_once("\nservices:").expect("services");
    let names = services.lines().filter_map(|line| line.strip_prefix("  ")?.strip_suffix(':'));
    let commands = services.lines().filter_map(|line| line.strip_prefix("    command: "));
    names.zip(commands.map(|command| command.split('"').skip(1).step_by(2).collect())).collect()
}

/// The configuration file of the image.
pub fn configuration() -> String {
    let mut lines = include_str!("../../../Dockerfile").lines();
    let added =
        lines.find_map(|line| line.strip_prefix("RUN printf '")?.strip_suffix("' >> /etc/shoal.conf"));
    added.expect("added directives").replace("\\n", "\n")
}

/// Runs the image with `args` in the network namespace `space`, where it is to listen at `addr`. It has the volume
/// `name` in `dir`, and finds names in the file `hosts` there.
pub fn container(space: &str, dir: &TempDir, name: &str, args: &[&str], addr: SocketAddr) -> Server {
    let conf = dir.join(name).with_extension("conf");
    fs::write(&conf, configuration()).expect("written");
    fs::create_dir_all(dir.join(name)).expect("a volume");
    // `ip netns exec` gives the process mounts of its own.
    let script = r#"mount --bind "$0" /etc/hosts && cd "$1" && shift && exec "$@""#;
    let mut command = Command::new("ip");
    command.args(["netns", "exec", space, "sh", "-c", script]);
    command.arg(dir.join("hosts")).arg(dir.join(name)).arg(BINARY).arg(&conf).args(args);
    command.env("SHOAL_HEALTH_SOCKET", dir.join(name).join("health"));
    Server::other(command, Some(addr), None).expect("a container starts")
}

/// Starts the services, with their volumes in `dir`: the first in the namespace `first`, the others in the next ones.
/// A name resolves only once its service starts.
fn up(network: &Network, dir: &TempDir, first: usize) -> Cluster {
    let mut hosts = String::from("127.0.0.1 localhost\n");
    let start = |(at, (name, args)): (usize, (&str, Vec<&str>))| {
        let space = (first + at) % NODES;
        hosts += &format!("{} {name}\n", network.node(space));
        fs::write(dir.join("hosts"), &hosts).expect("written");
        let addr = SocketAddr::from((network.node(space), PORT));
        // The services get this from their environment.
        let args = [&args[..], &["--cluster-secret", "of the test"]].concat();
        container(&network.space(space), dir, name, &args, addr)
    };
    let cluster = Cluster { nodes: services().into_iter().enumerate().map(start).collect() };
    cluster.settle(NODES);
    cluster
}

mod long {
    use super::*;

    #[test]
    fn the_services_form_a_cluster_and_again_at_other_addresses() {
        let Some(network) = Network::new() else {
            return shoal_testkit::skip("this user may not make network namespaces");
        };
        let dir = TempDir::new().expect("a directory");
        let mut ids = Vec::new();
        // The volumes keep the counts.
        for (first, count) in [(0, 0), (1, 2)] {
            let mut cluster = up(&network, &dir, first);
            ids.push(cluster.nodes[0].connect().line("CLUSTER MYID").expect("a reply"));
            let mut client = cluster.nodes[0].connect();
            for key in 0..100 {
                assert_eq!(client.line(&format!("INCR key:{key}")).expect("a reply"), Value::Int(count + 1));
            }
            cluster.nodes.remove(0);
            let mut client = cluster.nodes[1].connect();
            for key in 0..100 {
                assert_eq!(client.line(&format!("INCR key:{key}")).expect("a reply"), Value::Int(count + 2));
            }
        }
        assert_eq!(ids[0], ids[1], "the volume keeps a node's identity");
    }
}

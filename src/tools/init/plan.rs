//! The cluster that the command line of `shoal init` describes.

use crate::config::{Config, id, value};
use crate::import::tool;
use crate::ordered::VecSet;
use crate::text::address::{Address, DEFAULT_PORT};
use std::ffi::OsString;
use std::net::IpAddr;
use std::path::PathBuf;

/// The distance between a node's port for clients and that for other nodes.
pub(super) const CLUSTER_PORT_OFFSET: u16 = 10_000;
/// Fewer nodes have no majority once one has failed.
const MIN_NODES: usize = 3;
/// A smaller `maxmemory` has most likely lost its unit.
const MIN_MEMORY: usize = 32 << 20;

/// Writes a configuration file for each node of a new cluster and for its gateways, with new secrets, and prints
/// the next steps. It overwrites nothing.
#[derive(clap::Parser)]
#[command(
    name = "shoal init",
    verbatim_doc_comment,
    after_help = "\
Example:
  shoal init --for sessions,pages 10.0.0.1=zone-a 10.0.0.2=zone-b 10.0.0.3=zone-c"
)]
struct Options {
    /// The address of a node, and its availability zone; three nodes or more. With addresses
    /// on 127.0.0.1, all run on this machine, as a trial
    #[arg(value_name = "HOST[:PORT][=ZONE]", verbatim_doc_comment)]
    nodes: Vec<String>,
    /// What the cluster keeps: sessions, queues, and pages, which are evicted
    #[arg(long = "for", value_name = "USE,...", default_value = "sessions,queues")]
    uses: Vec<String>,
    /// Drop writes to a session for a minute after its deletion, so that no slow request undoes
    /// a logout. Not for applications that delete a session and write it again
    #[arg(long, verbatim_doc_comment)]
    tombstones: bool,
    /// The maxmemory of each node [default: 75%, or 256mb in a trial]
    #[arg(long, value_name = "SIZE", value_parser = memory)]
    memory: Option<String>,
    /// Where to write the files
    #[arg(long, default_value = ".")]
    dir: PathBuf,
}

fn memory(size: &str) -> Result<String, &'static str> {
    let is_enough =
        Config::default().set("maxmemory", size).is_ok_and(|it| it.size(id::MAXMEMORY) >= MIN_MEMORY);
    is_enough.then(|| size.into()).ok_or("it takes a size such as 4gb or 75%, and at least 32mb")
}

/// What a cluster keeps.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Use {
    Sessions,
    Pages,
    Queues,
}

impl Use {
    const ALL: [Use; 3] = [Use::Sessions, Use::Pages, Use::Queues];

    pub(super) fn name(self) -> &'static str {
        match self {
            Use::Sessions => "sessions",
            Use::Pages => "pages",
            Use::Queues => "queues",
        }
    }

    fn parse(word: &str) -> Result<Use, String> {
        let is_meant = |one: &Use| [one.name(), one.name().trim_end_matches('s')].contains(&word);
        Use::ALL
            .into_iter()
            .find(is_meant)
            .ok_or_else(|| format!("--for takes sessions, pages and queues, not {word:?}"))
    }
}

pub(super) struct Machine {
    /// `node1` for the first.
    pub(super) name: String,
    pub(super) address: Address,
    /// Empty if there are no zones.
    pub(super) zone: String,
}

impl Machine {
    fn parse(number: usize, word: &str) -> Result<Machine, String> {
        let (place, zone) = word.split_once('=').unwrap_or((word, ""));
        let address = Address::parse_or(place, DEFAULT_PORT)
            .filter(|address| value::is_host(&address.host) && address.port != 0)
            .filter(|address| !address.host.parse().is_ok_and(|ip: IpAddr| ip.is_unspecified()))
            // No name consists of numbers.
            .filter(|address| {
                address.host.parse::<IpAddr>().is_ok() || address.host.contains(char::is_alphabetic)
            })
            .ok_or_else(|| format!("{word:?} is no address of a machine: write HOST[:PORT][=ZONE]"))?;
        if address.port.checked_add(CLUSTER_PORT_OFFSET).is_none() {
            return Err(format!(
                "{address}: choose a lower port, as a node also needs port + {CLUSTER_PORT_OFFSET}"
            ));
        }
        if zone.is_empty() && word.contains('=') {
            return Err(format!("{word:?} has an empty zone: name one, or leave out the '='"));
        }
        if !zone.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte)) {
            return Err(format!("the zone {zone:?} may have only letters, digits, '-', '_' and '.'"));
        }
        Ok(Machine { name: format!("node{number}"), address, zone: zone.into() })
    }

    fn is_local(&self) -> bool {
        let host = &self.address.host;
        host.eq_ignore_ascii_case("localhost") || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
    }

    fn ports(&self) -> [u16; 2] {
        [self.address.port, self.address.port + CLUSTER_PORT_OFFSET]
    }
}

pub(super) struct Plan {
    pub(super) nodes: Vec<Machine>,
    pub(super) uses: VecSet<Use>,
    pub(super) has_tombstones: bool,
    memory: Option<String>,
    pub(super) gateway_port: u16,
    /// The absolute path of the directory for the files.
    pub(super) dir: PathBuf,
}

impl Plan {
    /// Parses the arguments after `init`; `None` if they ask for help.
    pub(super) fn parse(args: impl IntoIterator<Item = OsString>) -> Result<Option<Plan>, String> {
        let Some((options, matches)) = tool::parse_with_matches::<Options>(args)? else { return Ok(None) };
        let mut plan = Plan {
            nodes: Vec::new(),
            uses: VecSet::new(),
            has_tombstones: options.tombstones,
            memory: options.memory,
            gateway_port: DEFAULT_PORT,
            dir: std::path::absolute(options.dir).map_err(|error| format!("--dir: {error}"))?,
        };
        for word in value::listed(&[&options.uses.join(",")]) {
            plan.uses.insert(Use::parse(word)?);
        }
        if plan.uses.is_empty() {
            return Err("--for needs a value".into());
        }
        let places = |id| matches.indices_of(id).into_iter().flatten();
        for (list, place) in options.nodes.iter().zip(places("nodes")) {
            if value::listed(&[list]).any(|word| Use::parse(word).is_ok()) {
                return Err(format!(
                    "{list:?} is no address: write --for sessions,pages,queues without spaces"
                ));
            }
            // It may be a mistyped use.
            if !plan.nodes.is_empty() && places("uses").any(|of_uses| of_uses + 1 == place) {
                return Err(format!(
                    "write the addresses before or after --for, and its uses without spaces: {list:?}"
                ));
            }
            for word in value::listed(&[list]) {
                plan.nodes.push(Machine::parse(plan.nodes.len() + 1, word)?);
            }
        }
        plan.check().map(|()| Some(plan))
    }

    fn check(&self) -> Result<(), String> {
        let nodes = &self.nodes;
        if nodes.len() < MIN_NODES {
            return Err(format!(
                "give the addresses of {MIN_NODES} nodes or more, as fewer cannot outlive the loss of one: see 'shoal init --help'"
            ));
        }
        if self.has_tombstones && !self.uses.contains(&Use::Sessions) {
            return Err("--tombstones is a rule for sessions: add them to --for".into());
        }
        if nodes.iter().any(|node| node.zone.is_empty() != nodes[0].zone.is_empty()) {
            return Err("give a zone for all nodes, or for none".into());
        }
        if nodes.iter().any(|node| node.is_local() != self.is_trial()) {
            return Err("other machines cannot reach a node at an address such as 127.0.0.1".into());
        }
        let mut taken = VecSet::new();
        for (host, port) in nodes.iter().flat_map(|node| node.ports().map(|port| (&node.address.host, port)))
        {
            if !taken.insert((host.to_ascii_lowercase().replace("localhost", "127.0.0.1"), port)) {
                return Err(format!("two nodes would need port {port} of {host}"));
            }
        }
        match nodes.iter().find(|node| self.shares_machine(node)) {
            Some(node) if !self.is_trial() => Err(format!(
                "give each node a machine of its own, or they fail together: {} is named twice",
                node.address.host
            )),
            _ => Ok(()),
        }
    }

    fn shares_machine(&self, node: &Machine) -> bool {
        self.nodes.iter().filter(|other| other.address.host.eq_ignore_ascii_case(&node.address.host)).count()
            > 1
    }

    /// Whether all nodes run on this machine.
    pub(super) fn is_trial(&self) -> bool {
        self.nodes[0].is_local()
    }

    /// Where `node` keeps its data in a trial.
    pub(super) fn trial_dir(&self, node: &Machine) -> Option<PathBuf> {
        self.is_trial().then(|| self.dir.join(&node.name))
    }

    pub(super) fn memory(&self) -> &str {
        self.memory.as_deref().unwrap_or(if self.is_trial() { "256mb" } else { "75%" })
    }

    /// The zones; one without a name if there are none.
    pub(super) fn zones(&self) -> VecSet<&str> {
        self.nodes.iter().map(|node| node.zone.as_str()).collect()
    }

    /// Keeps a trial off the ports that another server has: the user's next commands would go to that server.
    pub(super) fn avoid_ports(&mut self, is_in_use: impl Fn(&str, u16) -> bool) -> Result<(), String> {
        if !self.is_trial() {
            return Ok(());
        }
        let mut addresses = self.nodes.iter().map(|node| &node.address);
        if let Some(address) = addresses.find(|address| is_in_use(&address.host, address.port)) {
            return Err(format!("{address} is in use by another program: give that node another port"));
        }
        let is_free = |port: &u16| {
            self.nodes.iter().all(|node| !node.ports().contains(port))
                && !["127.0.0.1", "::1"].into_iter().any(|host| is_in_use(host, *port))
        };
        self.gateway_port =
            (DEFAULT_PORT..=u16::MAX).find(is_free).ok_or("no port is free for the gateway")?;
        Ok(())
    }

    /// The database for a `purpose`. Pages or queues that are alone may use any, so programs need not choose.
    pub(super) fn database(&self, purpose: Use) -> usize {
        match purpose {
            Use::Sessions => 1,
            _ if self.uses.len() == 1 => 0,
            Use::Pages => 2,
            Use::Queues => 3,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cluster_that_could_not_work_is_refused() {
        for (line, complaint) in [
            ("a b", "3 nodes or more"),
            ("a b a", "port 6379 of a"),
            ("a b A:7000", "a machine of its own"),
            ("127.0.0.1:1 127.0.0.1:2 127.0.0.1:10001", "port 10001"),
            ("a=x b=y c", "for all nodes"),
            ("a=x b=y c=../z", "may have only"),
            ("a b 127.0.0.1", "cannot reach"),
            ("a b 0.0.0.0", "no address"),
            ("a b redis://c", "no address"),
            ("a b c\nport", "no address"),
            ("a b c:60000", "lower port"),
            ("a b c --for cats", "not \"cats\""),
            ("a b c --memory lots", "a size"),
            ("a b c --for pages --tombstones", "a rule for sessions"),
            ("a b c --for", "value is required"),
            ("a b c --for=", "needs a value"),
            ("a b c --for sessions pages", "without spaces"),
            ("a b c --for sessions queus", "write the addresses before"),
            ("7001 7002 7003", "no address"),
            ("10.0.0.1 10.0.0.2 10.0.0.300", "no address"),
            ("a b c --memory 4", "a size"),
            ("localhost:1 127.0.0.1:1 127.0.0.1:2", "port 1 of"),
        ] {
            let refusal = Plan::parse(line.split(' ').map(OsString::from)).err().unwrap_or_default();
            assert!(refusal.contains(complaint), "{line}: {refusal}");
        }
    }

    #[test]
    fn a_trial_takes_no_port_that_is_in_use() {
        let gateway_port = |line: &str, taken: &[(&str, u16)]| {
            let mut plan = Plan::parse(line.split(' ').map(OsString::from)).unwrap().unwrap();
            plan.avoid_ports(|host, port| taken.contains(&(host, port))).map(|()| plan.gateway_port)
        };
        let trial = "127.0.0.1:6380 127.0.0.1:7002 127.0.0.1:7003";
        assert_eq!(gateway_port(trial, &[]), Ok(6379));
        assert_eq!(gateway_port(trial, &[("127.0.0.1", 6379), ("::1", 6381)]), Ok(6382));
        assert!(gateway_port(trial, &[("127.0.0.1", 7002)]).unwrap_err().contains("7002 is in use"));
        assert_eq!(gateway_port("a b c", &[("127.0.0.1", 6379)]), Ok(6379));
    }

    #[test]
    fn lists_are_taken_as_people_write_them() {
        let args = "--for session,pages a,b:7000, ::2".split(' ').map(OsString::from);
        let plan = Plan::parse(args).unwrap().unwrap();
        assert!(plan.uses.iter().eq(&[Use::Sessions, Use::Pages]));
        assert!(plan.nodes.iter().map(|node| node.address.to_string()).eq([
            "a:6379",
            "b:7000",
            "[::2]:6379"
        ]));
    }
}

//! The StatefulSet of `conf/kubernetes.yaml`, without Kubernetes: each pod runs its arguments in a network namespace, gets
//! a new address whenever it starts, and is asked its probes.

use std::fs;
use std::io::{self, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::process::Command;
use std::time::Duration;

use shoal_testkit::network::{NODES, Network};
use shoal_testkit::resp::Client;
use shoal_testkit::{Server, TempDir, Value};

use super::await_text;
use super::machine::output;
use crate::compose::container;
use crate::harness::cluster::{SETTLES, signal};
use crate::harness::text;

const MANIFEST: &str = include_str!("../../../conf/kubernetes.yaml");
const PASSWORD: &str = "word";

/// The text after the first occurrence of each of `marks` in turn, up to the end of a value.
fn value(marks: &[&str]) -> &'static str {
    let rest = marks.iter().fold(MANIFEST, |rest, mark| rest.split_once(mark).expect(mark).1);
    rest.split([',', '}', '\n']).next().unwrap_or_default().trim().trim_matches('"')
}

fn seconds(mark: &str) -> u64 {
    value(&[mark]).parse().expect("seconds")
}

/// The number of a container's port.
fn port(name: &str) -> u16 {
    value(&[&format!("{{name: {name}, containerPort:")]).parse().expect("a port")
}

/// The pods, each of which has a namespace and a volume.
struct Set {
    pods: Vec<Option<Server>>,
    /// How many pods have been started, which numbers their addresses.
    started: usize,
    dir: TempDir,
    network: Network,
}

impl Set {
    fn pod(&self, ordinal: usize) -> &Server {
        self.pods[ordinal].as_ref().expect("it runs")
    }

    /// The arguments of a pod, with its variables and its secret's directory filled in.
    fn args(&self, ordinal: usize, ip: Ipv4Addr) -> Vec<String> {
        let variable = |name: &str| match value(&[&format!("- name: {name}\n"), "fieldPath:"]) {
            "status.podIP" => ip.to_string(),
            "metadata.labels['topology.kubernetes.io/zone']" => format!("zone-{ordinal}"),
            other => panic!("{other} is not played"),
        };
        let (_, list) = MANIFEST.split_once("args:\n").expect("arguments");
        let args = list.lines().map_while(|line| line.trim().strip_prefix("- "));
        let expand = |arg: &str| match arg
            .split_once("$(")
            .and_then(|(start, rest)| Some((start, rest.split_once(')')?)))
        {
            Some((start, (name, end))) => format!("{start}{}{end}", variable(name)),
            None => arg.replace(value(&["name: secrets, mountPath:"]), &self.dir.to_string_lossy()),
        };
        args.map(expand).collect()
    }

    /// Starts a pod at a new address, which its name then has.
    fn start(&mut self, ordinal: usize) {
        let (space, ip) = (self.network.space(ordinal), self.network.node(self.started));
        self.started += 1;
        let mut command = Command::new("sh");
        let script = "ip -n $0 -4 address flush dev eth0 && ip -n $0 address add $1/24 dev eth0";
        command.args(["-c", script, &space, &ip.to_string()]);
        output(command);
        let address = |at: usize| {
            if at == ordinal { Some(ip.into()) } else { Some(self.pods[at].as_ref()?.resp_addr().ip()) }
        };
        let (name, service) = (value(&["kind: StatefulSet", "name:"]), value(&["serviceName:"]));
        let hosts = (0..NODES).filter_map(|at| Some(format!("{} {name}-{at}.{service}\n", address(at)?)));
        fs::write(self.dir.join("hosts"), hosts.collect::<String>()).expect("written");
        let args = self.args(ordinal, ip);
        let (args, addr) =
            (args.iter().map(String::as_str).collect::<Vec<_>>(), SocketAddr::from((ip, port("resp"))));
        self.pods[ordinal] = Some(container(&space, &self.dir, &format!("{name}-{ordinal}"), &args, addr));
    }

    /// Stops these pods at once, as the kubelet does.
    fn stop(&mut self, ordinals: &[usize]) {
        ordinals.iter().for_each(|&ordinal| signal(self.pod(ordinal), "TERM"));
        let grace = Duration::from_secs(seconds("terminationGracePeriodSeconds:"));
        for &ordinal in ordinals {
            let status = self.pods[ordinal].take().expect("it runs").wait(grace).expect("it ends");
            assert!(status.success(), "{status}");
        }
    }

    /// Starts all pods. The first is live without the others, but not ready.
    fn start_all(&mut self) {
        self.start(0);
        await_text(" 200 ", || self.probe(0, "livenessProbe:"));
        assert!(self.probe(0, "readinessProbe:").contains(" 503 "));
        (1..NODES).for_each(|ordinal| self.start(ordinal));
        (0..NODES).for_each(|ordinal| self.await_ready(ordinal));
    }

    /// The answer of a pod to a probe.
    fn probe(&self, ordinal: usize, probe: &str) -> String {
        let addr = SocketAddr::new(self.pod(ordinal).resp_addr().ip(), port(value(&[probe, "port:"])));
        let get = || {
            let mut stream = TcpStream::connect_timeout(&addr, SETTLES)?;
            stream.set_read_timeout(Some(SETTLES))?;
            let path = value(&[probe, "path:"]);
            stream.write_all(
                format!("GET {path} HTTP/1.1\r\nHost: {addr}\r\nConnection: close\r\n\r\n").as_bytes(),
            )?;
            io::read_to_string(stream)
        };
        get().unwrap_or_else(|error| error.to_string())
    }

    /// Waits until a pod is ready.
    fn await_ready(&self, ordinal: usize) {
        let log = || fs::read_to_string(self.pod(ordinal).dir().join("log")).unwrap_or_default();
        await_text("HTTP/1.1 200 ", || self.probe(ordinal, "readinessProbe:") + &log());
    }

    /// Runs the `preStop` hook of a pod, which must succeed.
    fn prepare_stop(&self, ordinal: usize) {
        let (_, words) = MANIFEST.split_once("exec: {command: [shoal, ").expect("a hook");
        let words =
            words.split(']').next().unwrap_or_default().split(", ").map(|word| word.trim_matches('"'));
        let mut command = crate::harness::command();
        command.args(words).env("SHOAL_HEALTH_SOCKET", self.dir.join(format!("shoal-{ordinal}/health")));
        assert_eq!(output(command).trim(), "safe");
    }

    /// The reply of a pod; an error if there is none.
    fn ask(&self, ordinal: usize, line: &str) -> Value {
        let ask = || {
            let mut client = Client::connect(self.pod(ordinal).resp_addr())?;
            client.call(&["AUTH", PASSWORD])?;
            client.line(line)
        };
        ask().unwrap_or_else(|error| Value::Bulk(error.to_string().into_bytes()))
    }

    fn ids(&self) -> Vec<String> {
        (0..NODES).map(|ordinal| text(&self.ask(ordinal, "CLUSTER MYID"))).collect()
    }
}

#[test]
fn the_pods_form_a_cluster_and_survive_restarts_at_new_addresses() {
    assert_eq!(value(&["replicas:"]), NODES.to_string());
    let Some(network) = Network::new() else {
        return shoal_testkit::skip("this user may not make network namespaces");
    };
    let dir = TempDir::new().expect("a directory");
    fs::write(dir.join("secrets.conf"), format!("cluster-secret test\nrequirepass {PASSWORD}\n"))
        .expect("written");
    let mut set = Set { pods: (0..NODES).map(|_| None).collect(), started: 0, dir, network };
    set.start_all();
    assert!(set.pod(0).connect().line("GET key").expect("a reply").is_error(), "the secret has a password");
    for ordinal in 0..NODES {
        await_text(&format!("zone-{ordinal}"), || text(&set.ask(0, "CLUSTER STATUS")));
    }
    let ids = set.ids();

    let keys: Vec<String> = (0..100).map(|key| format!("key:{key}")).collect();
    await_text("+OK", || set.ask(0, &format!("MSET {} value", keys.join(" value "))).to_string());
    for ordinal in (0..NODES).rev() {
        set.prepare_stop(ordinal);
        let status = text(&set.ask(ordinal, "CLUSTER STATUS"));
        assert!(status.contains("(2 possible now); 0 with fewer"), "{status}");
        set.stop(&[ordinal]);
        set.start(ordinal);
        set.await_ready(ordinal);
    }
    await_text(&Value::Int(100).to_string(), || {
        set.ask(0, &format!("EXISTS {}", keys.join(" "))).to_string()
    });

    set.stop(&[0, 1, 2]);
    set.start_all();
    await_text("+OK", || set.ask(1, &format!("MSET {} again", keys.join(" again "))).to_string());
    assert_eq!(set.ids(), ids, "a volume keeps its node's identity");
}

/// What the test above takes for granted of Kubernetes.
#[test]
fn pods_start_together_find_each_other_unready_and_have_time_to_stop() {
    assert_eq!(value(&["podManagementPolicy:"]), "Parallel");
    let headless = format!("  name: {}\nspec:", value(&["serviceName:"]));
    assert_eq!(value(&[&headless, "clusterIP:"]), "None");
    assert_eq!(value(&[&headless, "publishNotReadyAddresses:"]), "true");
    assert!(seconds("terminationGracePeriodSeconds:") > seconds("--shutdown-timeout="));
}

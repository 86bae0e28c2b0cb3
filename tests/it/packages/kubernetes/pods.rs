//! Plays Kubernetes for what the chart renders: each pod runs its arguments in a network namespace, gets a new address whenever
//! it starts, and is asked its probes.

use std::fs;
use std::io::{self, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::process::Command;

use shoal_testkit::network::Network;
use shoal_testkit::{Server, TempDir};
use yaml_rust2::Yaml;

use super::helm::{Objects, list, named, word};
use crate::harness::cluster::{SETTLES, signal};
use crate::packages::await_text;
use crate::packages::machine::output;
use crate::setup::compose::container;

const MAX_PODS: usize = 5;

pub struct Pod {
    server: Server,
    /// What it was made from.
    pub template: Yaml,
}

impl Pod {
    /// The address of the port with this name, if it has one.
    pub fn address(&self, port: &str) -> Option<SocketAddr> {
        Some(SocketAddr::new(self.server.resp_addr().ip(), port_of(&self.template, port)?))
    }

    fn log(&self) -> String {
        fs::read_to_string(self.server.dir().join("log")).unwrap_or_default()
    }

    /// Its answer to a probe.
    pub fn probe(&self, probe: &str) -> String {
        let request = &container_of(&self.template)[probe]["httpGet"];
        let (addr, path) = (self.address(word(&request["port"])).expect("a port"), word(&request["path"]));
        let get = || {
            let mut stream = TcpStream::connect_timeout(&addr, SETTLES)?;
            stream.set_read_timeout(Some(SETTLES))?;
            stream.write_all(
                format!("GET {path} HTTP/1.1\r\nHost: {addr}\r\nConnection: close\r\n\r\n").as_bytes(),
            )?;
            io::read_to_string(stream)
        };
        get().unwrap_or_else(|error| error.to_string())
    }

    pub fn await_probe(&self, probe: &str) {
        await_text("HTTP/1.1 200 ", || self.probe(probe));
    }
}

impl Drop for Pod {
    /// This is shown if the test fails.
    fn drop(&mut self) {
        println!("--- {}\n{}", self.server.resp_addr().ip(), self.log());
    }
}

fn container_of(template: &Yaml) -> &Yaml {
    &template["spec"]["containers"][0]
}

fn port_of(template: &Yaml, name: &str) -> Option<u16> {
    let port = list(&container_of(template)["ports"]).iter().find(|port| word(&port["name"]) == name)?;
    port["containerPort"].as_i64()?.try_into().ok()
}

/// The pods by their ordinals. Each has a namespace and a volume, which outlive it.
pub struct Pods {
    all: [Option<Pod>; MAX_PODS],
    /// How many pods have been started, which numbers their addresses.
    started: usize,
    dir: TempDir,
    network: Network,
}

impl Pods {
    /// `None` without the permission.
    pub fn new() -> Option<Pods> {
        let Some(network) = Network::of(MAX_PODS) else {
            shoal_testkit::skip("this user may not make network namespaces");
            return None;
        };
        Some(Pods {
            all: Default::default(),
            started: MAX_PODS,
            dir: TempDir::new().expect("a directory"),
            network,
        })
    }

    pub fn get(&self, ordinal: usize) -> &Pod {
        self.all[ordinal].as_ref().expect("it runs")
    }

    pub fn count(&self) -> usize {
        self.all.iter().flatten().count()
    }

    /// Writes the files of the Secrets that pods mount, also for those that run. Returns where each mount lies instead.
    pub fn mount(&self, objects: &Objects) -> Vec<(String, String)> {
        let template = &objects.set()["template"];
        let mount = |volume: &Yaml| {
            let (name, next) = (word(&volume["name"]), self.dir.join("next"));
            let dir = self.dir.join(name);
            fs::create_dir_all(&dir).expect("a directory");
            for (file, contents) in objects.files(word(&volume["secret"]["secretName"])) {
                fs::write(&next, contents).and_then(|()| fs::rename(&next, dir.join(file))).expect("written");
            }
            let path = word(&named(&container_of(template)["volumeMounts"], name)["mountPath"]);
            (path.into(), dir.display().to_string())
        };
        list(&template["spec"]["volumes"]).iter().map(mount).collect()
    }

    /// The arguments of a pod, with its variables and mounts filled in.
    fn args(&self, objects: &Objects, ordinal: usize, ip: Ipv4Addr) -> Vec<String> {
        let (container, mut places) = (container_of(&objects.set()["template"]), self.mount(objects));
        for variable in list(&container["env"]) {
            let value = match word(&variable["valueFrom"]["fieldRef"]["fieldPath"]) {
                "status.podIP" | "status.hostIP" => ip.to_string(),
                "metadata.name" => format!("shoal-{ordinal}"),
                "metadata.labels['topology.kubernetes.io/zone']" => format!("zone-{}", ordinal % 3),
                other => panic!("{other} is not played"),
            };
            places.push((format!("$({})", word(&variable["name"])), value));
        }
        let expand = |arg| places.iter().fold(word(arg).to_string(), |arg, (from, to)| arg.replace(from, to));
        list(&container["args"]).iter().map(expand).collect()
    }

    fn change_address(&self, ordinal: usize, words: &[&str]) {
        let mut command = Command::new("ip");
        command.args(["-n", &self.network.space(ordinal), "-4", "address"]).args(words).args(["dev", "eth0"]);
        output(command);
    }

    /// Starts a pod at a new address, which its name then has.
    pub fn start(&mut self, objects: &Objects, ordinal: usize) {
        let (set, ip) = (objects.set(), self.network.node(self.started));
        let service = word(&set["serviceName"]);
        // Otherwise, Kubernetes would neither start nor name a pod while another is not ready.
        assert_eq!(word(&set["podManagementPolicy"]), "Parallel");
        assert_eq!(word(&objects.get("Service", service)["spec"]["clusterIP"]), "None");
        assert_eq!(objects.get("Service", service)["spec"]["publishNotReadyAddresses"].as_bool(), Some(true));

        self.started += 1;
        self.change_address(ordinal, &["flush"]);
        self.change_address(ordinal, &["add", &format!("{ip}/24")]);
        let address = |at: usize| {
            if at == ordinal { Some(ip.into()) } else { Some(self.all[at].as_ref()?.server.resp_addr().ip()) }
        };
        let hosts = (0..MAX_PODS).filter_map(|at| Some(format!("{} shoal-{at}.{service}\n", address(at)?)));
        fs::write(self.dir.join("hosts"), hosts.collect::<String>()).expect("written");
        let (args, template) = (self.args(objects, ordinal, ip), set["template"].clone());
        let args: Vec<&str> = args.iter().map(String::as_str).collect();
        let admin = (ip, port_of(&template, "admin").expect("a port")).into();
        let server =
            container(&self.network.space(ordinal), &self.dir, &format!("shoal-{ordinal}"), &args, admin);
        self.all[ordinal] = Some(Pod { server, template });
    }

    /// Runs the `preStop` hook of a pod, which must succeed.
    pub fn prepare_stop(&self, ordinal: usize) {
        let hook =
            list(&container_of(&self.get(ordinal).template)["lifecycle"]["preStop"]["exec"]["command"]);
        assert_eq!(word(&hook[0]), "shoal");
        let mut command = crate::harness::command();
        command.args(hook[1..].iter().map(word));
        command.env("SHOAL_HEALTH_SOCKET", self.dir.join(format!("shoal-{ordinal}/health")));
        assert_eq!(output(command).trim(), "safe");
    }

    /// Stops these pods at once. Their addresses then answer nothing, not even with a refusal.
    pub fn stop(&mut self, ordinals: std::ops::Range<usize>) {
        ordinals.clone().for_each(|ordinal| signal(&self.get(ordinal).server, "TERM"));
        for ordinal in ordinals {
            let status =
                self.all[ordinal].take().expect("it runs").server.wait(3 * SETTLES).expect("it ends");
            assert!(status.success(), "{status}");
            self.change_address(ordinal, &["flush"]);
        }
    }
}

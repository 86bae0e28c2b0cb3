//! Nodes on systems that differ from the usual: slow name servers, a sandbox's sockets, and directories that cannot be synced.
//! Without a compiler, these tests print a message and do nothing.

use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::OnceLock;
use std::time::Instant;

use shoal_testkit::server::Place;
use shoal_testkit::{Server, TempDir};

use crate::harness::asking::{ask_node, says};
use crate::harness::cluster::{Cluster, SETTLES, key_at, signal};
use crate::harness::{self, eventually_within};

/// Each file in the directory SYSTEM turns on one oddity, or gives a name under `.test` its address.
const SOURCE: &str = r#"
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <netdb.h>
#include <netinet/in.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

static bool has(const char *name, char text[static 64]) {
    char path[4096];
    snprintf(path, sizeof path, "%s/%s", getenv("SYSTEM"), name);
    FILE *file = fopen(path, "re");
    if (file) text[fread(text, 1, 63, file)] = 0, fclose(file);
    return file;
}
static bool is(const char *oddity) { return has(oddity, (char[64]){}); }

int getaddrinfo(const char *name, const char *service, const struct addrinfo *hints, struct addrinfo **found) {
    typeof(getaddrinfo) *real = dlsym(RTLD_NEXT, "getaddrinfo");
    if (!name || !strstr(name, ".test")) return real(name, service, hints, found);
    if (is("slow names")) sleep(3);
    char address[64], silence[64];
    snprintf(silence, sizeof silence, "silent names for %d", getpid());
    while (is(silence)) usleep(10'000);
    return has(name, address) ? real(address, service, hints, found) : EAI_NONAME;
}

int setsockopt(int socket, int level, int option, const void *value, socklen_t bytes) {
    struct sockaddr_in6 at = {};
    bool shares = level == SOL_SOCKET && option == SO_REUSEPORT;
    if (shares) getsockname(socket, (struct sockaddr *)&at, &(socklen_t){sizeof at});
    return at.sin6_port && is("sandbox") ? 0 : syscall(SYS_setsockopt, socket, level, option, value, bytes);
}

int fsync(int file) {
    struct stat about;
    if (fstat(file, &about) || !S_ISDIR(about.st_mode) || !is("shared folder")) return syscall(SYS_fsync, file);
    errno = EINVAL;
    return -1;
}
"#;

struct System {
    library: &'static PathBuf,
    dir: TempDir,
}

impl System {
    fn with(oddities: &[&str]) -> Option<System> {
        static LIBRARY: OnceLock<Option<PathBuf>> = OnceLock::new();
        let Some(library) = LIBRARY.get_or_init(|| harness::preloadable("surroundings", SOURCE)) else {
            shoal_testkit::missing("cc");
            return None;
        };
        let system = System { library, dir: TempDir::new().expect("a directory") };
        system.set("cache.test", "127.0.0.1");
        oddities.iter().for_each(|oddity| system.set(oddity, ""));
        Some(system)
    }

    fn set(&self, name: &str, text: &str) {
        std::fs::write(self.dir.join(name), text).expect("it is written");
    }

    /// From now on, the lookups of `node` hang.
    fn silence_names(&self, node: &Server) {
        self.set(&format!("silent names for {}", node.pid()), "");
    }

    fn command(&self, place: &Place, directives: &[&str]) -> Command {
        let mut command = harness::command();
        place.tell(command.env("LD_PRELOAD", self.library).env("SYSTEM", &*self.dir));
        command.args(["--workers", "2", "--cluster-secret", "a secret"]).args(directives);
        command
    }

    fn start_at(&self, place: &Place, directives: &[&str]) -> Server {
        Server::other(self.command(place, directives), Some(place.addr), None).expect("a node starts")
    }

    fn start(&self, directives: &[&str]) -> Server {
        self.start_at(&place(), directives)
    }

    /// Three members that know each other by name, and their addresses for `join`.
    fn cluster(&self) -> (Cluster, Vec<String>) {
        let (mut cluster, mut seeds) = (Cluster { nodes: Vec::new() }, Vec::<String>::new());
        for place in [(); 3].map(|()| place()) {
            let mut directives = vec!["--cluster-announce-ip", "cache.test"];
            directives.extend(seeds.first().into_iter().flat_map(|seed| ["--join", seed]));
            cluster.nodes.push(self.start_at(&place, &directives));
            seeds.push(format!("cache.test:{}@{}", place.addr.port(), place.cluster_port));
        }
        cluster.settle(3);
        (cluster, seeds)
    }
}

fn place() -> Place {
    Place::new(".".into()).expect("free ports")
}

fn await_reply(node: &Server, line: &str, reply: &str) {
    eventually_within(SETTLES, line, || node.connect().line(line).is_ok_and(|it| it.to_string() == reply));
}

#[test]
fn a_proxy_connects_although_a_lookup_takes_longer_than_its_timeout_and_then_needs_none() {
    let Some(system) = System::with(&["slow names"]) else { return };
    let server = harness::node(&[]);
    let name = format!("cache.test:{}", server.resp_addr().port());
    let proxy = system.start(&["--upstream-mode", "proxy", "--upstream", "redis", &name]);
    await_reply(&proxy, "SET key 1", "+OK");
    system.silence_names(&proxy);
    assert_ne!(ask_node(&server, "CLIENT KILL TYPE normal"), ":0");
    await_reply(&proxy, "GET key", r#""1""#);
}

#[test]
fn migrate_waits_for_a_slow_name_but_uses_no_address_of_one_that_is_gone() {
    let Some(system) = System::with(&[]) else { return };
    let (source, target) = (system.start(&[]), harness::node(&[]));
    let mut client = source.connect();
    let mut migrate = |key: &str, name: &str| {
        assert_eq!(says(&mut client, &format!("SET {key} 1")), "+OK");
        // Connections are kept for further requests.
        says(&mut target.connect(), "CLIENT KILL TYPE normal");
        says(&mut client, &format!("MIGRATE {name} {} {key} 0 2000", target.resp_addr().port()))
    };
    assert_eq!(migrate("first", "cache.test"), "+OK");
    std::fs::rename(system.dir.join("cache.test"), system.dir.join("other.test")).expect("it is renamed");
    // On a busy machine, a lookup may pass for slow.
    harness::eventually("the name is gone", || {
        migrate(&fastrand::u64(..).to_string(), "cache.test")
            .starts_with("-IOERR error or timeout connecting")
    });
    system.set("slow names", "");
    assert_eq!(migrate("last", "other.test"), "+OK");
}

#[test]
fn a_node_in_a_sandbox_has_several_workers_and_still_shares_its_port_with_no_other() {
    let Some(system) = System::with(&["sandbox"]) else { return };
    let (place, other_dir) = (place(), TempDir::new().expect("a directory"));
    let node = system.start_at(&place, &[]);
    assert_eq!(ask_node(&node, "CONFIG SET bind \"127.0.0.1 127.0.0.2\""), "+OK");
    assert_eq!(ask_node(&node, "PING"), "+PONG");
    let same_port = Place { addr: place.addr, ..Place::new(other_dir.to_path_buf()).expect("free ports") };
    let mut second = system.command(&same_port, &[]);
    let mut second = second.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("it runs");
    // One that gets the port is ended here, and then fails the test.
    let until = Instant::now() + SETTLES;
    eventually_within(2 * SETTLES, "it ends", || {
        second.try_wait().expect("a status").is_some() || Instant::now() > until && second.kill().is_ok()
    });
    let second = second.wait_with_output().expect("its output");
    let said = String::from_utf8_lossy(&[second.stdout, second.stderr].concat()).into_owned();
    assert!(!second.status.success() && said.contains("in use"), "{said}");
}

#[test]
fn files_are_written_and_a_cluster_forms_where_directories_cannot_be_synced() {
    let Some(system) = System::with(&["shared folder"]) else { return };
    let alone = system.start(&["--appendonly", "yes"]);
    let mut client = alone.connect();
    assert_eq!(
        ["SET key 1", "SAVE", "WAITAOF 1 0 0"].map(|line| says(&mut client, line)),
        ["+OK", "+OK", "[:1 :0]"]
    );
    let (cluster, _) = system.cluster();
    assert_eq!(ask_node(&cluster.nodes[2], "SET key 1"), "+OK");
}

#[test]
fn a_gateway_needs_no_name_server_when_a_member_returns() {
    let Some(system) = System::with(&[]) else { return };
    let (mut cluster, seeds) = system.cluster();
    let gateway = system.start(&["--gateway", "yes", "--join", &seeds[0]]);
    await_reply(&gateway, "SET key 1", "+OK");
    system.silence_names(&gateway);
    let mut member = cluster.nodes.remove(2);
    signal(&member, "KILL");
    member.wait(SETTLES).expect("it ends");
    cluster.nodes.push(member.start_again().expect("it starts"));
    cluster.settle(3);
    await_reply(&gateway, &format!("SET {} 1", key_at(&cluster.nodes[2], "key")), "+OK");
}

mod long {
    use super::*;

    #[test]
    fn a_gateway_starts_and_a_member_returns_while_names_are_slow() {
        let Some(system) = System::with(&[]) else { return };
        let (mut cluster, seeds) = system.cluster();
        assert_eq!(ask_node(&cluster.nodes[0], "SET key 1"), "+OK");
        system.set("slow names", "");
        let gateway = system.start(&["--gateway", "yes", "--join", &seeds[0], &seeds[1], &seeds[2]]);
        let mut member = cluster.nodes.remove(2);
        signal(&member, "KILL");
        member.wait(SETTLES).expect("it ends");
        cluster.nodes.push(member.start_again().expect("it starts"));
        for node in [&gateway, &cluster.nodes[2]] {
            await_reply(node, "GET key", r#""1""#);
        }
        cluster.settle(3);
    }

    #[test]
    fn nodes_meet_at_the_first_try_while_names_are_slow() {
        let Some(system) = System::with(&["slow names"]) else { return };
        let places = [place(), place()];
        let nodes = places.each_ref().map(|at| system.start_at(at, &["--cluster-announce-ip", "cache.test"]));
        let meet = format!("CLUSTER MEET cache.test {} {}", places[1].addr.port(), places[1].cluster_port);
        assert_eq!(harness::patiently(&mut nodes[0].connect(), &meet).to_string(), "+OK");
        Cluster { nodes: nodes.into() }.settle(2);
    }
}

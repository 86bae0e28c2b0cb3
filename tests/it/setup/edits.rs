//! An operator edits the files of a cluster's nodes, and restarts them. The edits take effect: a user who is removed
//! from every file can no longer log in.

mod broken;
mod model;
mod replaced;

use crate::harness::cluster::{SETTLES, Writer, assert_nothing_lost};
use crate::harness::{self, text};
use crate::scripting::scripts::pipeline;
use shoal_testkit::resp::Client;
use shoal_testkit::server::{Place, free_port};
use shoal_testkit::{Server, TempDir};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

/// The user as which the tests log in, if the files have it.
const ADMIN: &str = "user admin on >admin ~* &* +@all\n";

struct Seat {
    place: Place,
    admin_port: u16,
    server: Option<Server>,
    dir: TempDir,
}

/// Nodes that each have a `shoal.conf` of their own, and the same flags.
struct Site {
    seats: Vec<Seat>,
    flags: &'static [&'static str],
}

impl Site {
    /// Three nodes with these `files`, each a name and a text.
    fn start(flags: &'static [&'static str], files: &[(&str, &str)]) -> Site {
        let mut site = Site { seats: Vec::new(), flags };
        (0..3).for_each(|_| site.add(files));
        site.await_that(
            || site.reply_or_error(0, "CLUSTER STATUS"),
            |seen| seen.contains("left to do: nothing"),
        );
        site
    }

    fn add(&mut self, files: &[(&str, &str)]) {
        let (dir, at) = (TempDir::new().unwrap(), self.seats.len());
        let place = Place::new(dir.to_path_buf()).unwrap();
        self.seats.push(Seat { place, admin_port: free_port().unwrap(), server: None, dir });
        files.iter().for_each(|(name, text)| self.write(at, name, text));
        self.spawn(at);
        self.await_health(at, "ready");
    }

    fn write(&self, at: usize, name: &str, text: &str) {
        std::fs::write(self.seats[at].dir.join(name), text).unwrap();
    }

    fn write_all(&self, name: &str, text: &str) {
        (0..self.seats.len()).for_each(|at| self.write(at, name, text));
    }

    fn spawn(&mut self, at: usize) {
        let (seat, seed, mut command) = (&self.seats[at], &self.seats[0].place, harness::command());
        seat.place.tell(command.arg(seat.dir.join("shoal.conf")));
        let lease_ms = std::env::var("SHOAL_EDITS_LEASE_MS").unwrap_or_else(|_| "2000".into());
        command.args(["--workers", "1", "--logfile", "node.log", "--cluster-lease-time", &lease_ms]);
        command.args(["--admin-port", &seat.admin_port.to_string()]).args(self.flags);
        if at > 0 {
            command.args(["--join", &format!("{}@{}", seed.addr, seed.cluster_port)]);
        }
        let started = Server::other(command, Some(seat.place.addr), None);
        self.seats[at].server = Some(started.unwrap_or_else(|error| panic!("{error}\n{}", self.logs())));
    }

    fn stop(&mut self, at: usize) {
        self.await_health(at, "safe");
        let mut server = self.seats[at].server.take().unwrap();
        harness::cluster::signal(&server, "TERM");
        assert!(server.wait(SETTLES).unwrap().success(), "{}", self.logs());
    }

    /// Takes a node out for good. The later ones move up.
    fn retire(&mut self, at: usize) {
        self.stop(at);
        let forget = format!("CLUSTER FORGET {}", self.seats.remove(at).place.addr);
        self.await_that(|| self.reply_or_error(0, &forget), |seen| seen == "+OK");
    }

    fn restart(&mut self, at: usize) {
        self.stop(at);
        self.spawn(at);
        self.await_health(at, "ready");
    }

    /// Kills all nodes, and starts them again.
    fn crash(&mut self) {
        self.seats.iter_mut().for_each(|seat| seat.server = None);
        (0..self.seats.len()).for_each(|at| self.spawn(at));
        (0..self.seats.len()).for_each(|at| self.await_health(at, "ready"));
    }

    fn logs(&self) -> String {
        let log = |seat: &Seat| std::fs::read_to_string(seat.dir.join("node.log")).unwrap_or_default();
        self.seats.iter().map(|seat| format!("\n--- {}\n{}", seat.place.addr, log(seat))).collect()
    }

    /// Waits until what it `sees` is `wanted`.
    #[track_caller]
    fn await_that(&self, sees: impl Fn() -> String, wanted: impl Fn(&str) -> bool) {
        let until = Instant::now() + SETTLES;
        loop {
            let seen = sees();
            if wanted(&seen) {
                return;
            }
            assert!(Instant::now() < until, "{seen}{}", self.logs());
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    #[track_caller]
    fn await_health(&self, at: usize, check: &str) {
        let get = || -> std::io::Result<String> {
            let (mut stream, mut response) =
                (TcpStream::connect(("127.0.0.1", self.seats[at].admin_port))?, String::new());
            stream.set_read_timeout(Some(SETTLES))?;
            write!(stream, "GET /health/{check} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")?;
            stream.read_to_string(&mut response).map(|_| response)
        };
        self.await_that(
            || get().unwrap_or_else(|error| error.to_string()),
            |seen| seen.starts_with("HTTP/1.1 200"),
        );
    }

    fn connect(&self, at: usize) -> Client {
        let mut client = self.seats[at].server.as_ref().unwrap().connect();
        client.line("AUTH admin admin").unwrap();
        client
    }

    fn reply_or_error(&self, at: usize, line: &str) -> String {
        self.connect(at).line(line).map_or_else(|error| error.to_string(), |reply| reply.to_string())
    }

    /// Waits until the reply of every node has a `part`.
    #[track_caller]
    fn all_say(&self, line: &str, part: &str) {
        for at in 0..self.seats.len() {
            self.await_that(|| self.reply_or_error(at, line), |seen| seen.contains(part));
        }
    }

    /// Waits until CLUSTER STATUS says that the files of just these `nodes` disagree on `item`.
    #[track_caller]
    fn await_named(&self, item: &str, nodes: &[usize]) {
        let names = |status: &str, seat: &Seat| {
            let address = seat.place.addr.to_string();
            status.lines().any(|line| ["disagree", item, &address].iter().all(|part| line.contains(part)))
        };
        self.await_that(
            || text(&self.connect(0).line("CLUSTER STATUS").unwrap()),
            |status| {
                self.seats.iter().enumerate().all(|(at, seat)| names(status, seat) == nodes.contains(&at))
            },
        );
    }
}

#[test]
fn a_new_password_keeps_the_rights_and_a_new_member_changes_nothing() {
    let file = |password| format!("{ADMIN}cluster-secret s\nrequirepass {password}\n");
    let mut site = Site::start(&["--lfu-log-factor", "3"], &[("shoal.conf", &file("old"))]);
    site.all_say("ACL SETUSER default -flushall", "OK");
    site.all_say("CACHE SET pages db=2", "OK");
    site.write(1, "shoal.conf", &(file("new-word") + "cache pages db=3"));
    site.restart(1);
    site.all_say("CLUSTER STATUS", "has database 2, and cannot move");
    site.all_say("AUTH old", "WRONGPASS");
    site.all_say("ACL GETUSER default", "-flushall");
    assert!(
        site.reply_or_error(1, "CONFIG GET requirepass").contains("new-word")
            && !site.logs().contains("new-word")
    );
    site.await_named("requirepass", &[0, 2]);

    // Neither a rewritten file nor the flag that overrides it undoes a later command.
    site.all_say("CONFIG SET lfu-log-factor 44 lfu-decay-time 5", "OK");
    assert_eq!(site.reply_or_error(2, "CONFIG REWRITE"), "+OK");
    site.await_named("lfu-decay-time", &[0, 1]);
    site.all_say("CONFIG SET lfu-decay-time 66", "OK");
    site.all_say("ACL SETUSER default >second", "OK");
    site.restart(2);
    site.add(&[("shoal.conf", &(file("other") + "lfu-decay-time 7"))]);
    site.await_named("lfu-decay-time", &[2, 3]);
    site.all_say("CONFIG GET lfu-log-factor", "44");
    site.all_say("CONFIG GET lfu-decay-time", "66");
    site.all_say("AUTH new-word", "OK");
    site.all_say("AUTH second", "OK");
}

mod long {
    use super::*;

    #[test]
    fn users_follow_the_acl_file_and_what_a_command_has_loaded_or_saved_is_no_edit() {
        let users = format!("{ADMIN}user app on >old ~* +@all\n");
        let before = format!("{users}user leaver on >word ~* +@all\n");
        let mut site = Site::start(&[], &[("shoal.conf", "aclfile users.acl"), ("users.acl", &before)]);
        site.all_say("ACL SETUSER guest on >word", "OK");
        let mut leaver = site.connect(0);
        assert_eq!(pipeline(&mut leaver, ["AUTH leaver word"]), ["+OK"]);
        let many: String = (0..300).map(|nth| format!("user u{nth} on >word ~{nth}:* +get\n")).collect();
        let after = users.replace(">old", ">new") + &many;
        site.write_all("users.acl", &after);
        site.restart(2);
        site.all_say("AUTH u299 word", "OK");
        site.all_say("CLUSTER STATUS", "user app, user leaver: it is held");
        site.await_named("user leaver", &[2]);
        site.restart(1);
        site.all_say("AUTH leaver word", "OK");
        site.restart(0);
        site.all_say("AUTH leaver word", "WRONGPASS");
        site.all_say("AUTH app old", "WRONGPASS");
        for login in ["app new", "u299 word", "guest word"] {
            site.all_say(&format!("AUTH {login}"), "OK");
        }
        assert!(!leaver.line("PING").is_ok_and(|reply| !reply.is_error()));
        site.all_say("INFO cluster", "cluster_files_disagree:0");
        site.all_say("CLUSTER STATUS", "than the files of all nodes: user guest");
        assert!(site.logs().contains("user leaver is gone from this node's files"));

        // The file is as it was at the last start, but the node has loaded another one since.
        site.write(0, "users.acl", &format!("{after}user brief on >word\n"));
        assert_eq!(site.reply_or_error(0, "ACL LOAD"), "+OK");
        site.all_say("AUTH brief word", "OK");
        assert_eq!(site.reply_or_error(1, "ACL SAVE"), "+OK");
        site.await_named("user brief", &[2]);
        site.write_all("users.acl", &after);
        site.restart(0);
        site.all_say("AUTH brief word", "OK");
        site.restart(1);
        site.all_say("AUTH brief word", "WRONGPASS");
    }

    #[test]
    fn a_password_is_removed_only_by_all_and_edits_of_several_nodes_add_up() {
        let open = format!("{ADMIN}cluster-secret s\nmaxmemory 200mb\n");
        let mut site = Site::start(
            &[],
            &[("shoal.conf", &format!("{open}requirepass word\nuser app on >word\ncache old db=9"))],
        );
        // The new name comes with a quota that the other nodes have no room for.
        let renamed = format!("{open}maxmemory 400mb\ncache new db=9 maxmemory=300mb\n");
        site.write(2, "shoal.conf", &renamed);
        site.restart(2);
        site.all_say(
            "CLUSTER STATUS",
            "user app, requirepass, db of cache new, maxmemory of cache new, db of cache old: it is held",
        );
        site.all_say("AUTH default wrong", "WRONGPASS");
        site.all_say("AUTH app word", "OK");
        site.all_say("CACHE LIST", "old");
        (0..3).for_each(|at| site.write(at, "shoal.conf", &format!("{renamed}cache c{at} db={at}")));
        site.crash();
        site.all_say("AUTH default wrong", "OK");
        site.all_say("AUTH app word", "WRONGPASS");
        site.all_say("CONFIG GET cache", "c0 db=0 c1 db=1 c2 db=2 new db=9 maxmemory=300mb");
    }

    #[test]
    fn caches_and_databases_change_under_load_and_a_refused_edit_waits() {
        let before = "maxmemory 200mb\ncache a db=1 maxmemory=10mb\ncache b db=2\ncache c db=3\ncache q db=4";
        let mut site = Site::start(&["--appendonly", "yes"], &[("shoal.conf", before)]);
        let fill =
            |db| [format!("SELECT {db}")].into_iter().chain((0..50).map(|nth| format!("SET k{nth} v")));
        assert_eq!(pipeline(&mut site.connect(0), (1..=4).flat_map(fill)), ["+OK"; 204]);
        site.all_say("CACHE SET a tombstone=5s", "OK");
        site.write_all(
            "shoal.conf",
            "databases 32\nmaxmemory 400mb\nmaxmemory-policy allkeys-lfu\ncopies 3\nlfu-log-factor 77\ncache a db=1 maxmemory=300mb policy=noeviction\n\
             cache b db=2 replicated=no\ncache c db=3\ncache q db=4 sharded=no\ncache high db=20",
        );
        let writer = Writer::start("w".into(), site.seats[0].place.addr, 20);
        site.restart(2);
        site.all_say("CONFIG GET lfu-log-factor", "77");
        // It would evict from the cache whose own policy waits with its quota.
        site.all_say("CONFIG GET maxmemory-policy", "noeviction");
        site.all_say("CONFIG GET cache", "maxmemory=10mb tombstone=5s b db=2 c db=3 q db=4 sharded=no\"");
        site.all_say("CLUSTER STATUS", "policy of cache a: the quotas of the caches add up to 300mb");
        site.all_say("CLUSTER STATUS", "of 3 copies each");
        site.all_say("SELECT 20", "out of range");
        site.await_named("databases becomes 32", &[0, 1]);
        site.restart(1);
        let written = writer.stop();
        assert_eq!(written.errors, [""; 0], "{}", site.logs());
        site.restart(0);
        site.all_say(
            "CONFIG GET cache",
            "maxmemory=300mb policy=noeviction tombstone=5s b db=2 c db=3 q db=4 sharded=no high db=20",
        );
        site.all_say("CLUSTER STATUS", "is not in effect: replicated of cache b");
        site.all_say("CONFIG GET maxmemory-policy", "allkeys-lfu");
        site.all_say("SELECT 31", "OK");
        assert_eq!(pipeline(&mut site.connect(1), fill(31)), ["+OK"; 51]);

        site.all_say("CACHE FLUSH b", "OK");
        let file = std::fs::read_to_string(site.seats[0].dir.join("shoal.conf")).unwrap();
        site.write_all("shoal.conf", &file.replace("cache c db=3", ""));
        site.crash();
        site.all_say("CONFIG GET cache", "b db=2 replicated=no q db=4");
        site.all_say("INFO cluster", "cluster_files_disagree:0");
        let exists = format!("EXISTS{}", (0..50).map(|nth| format!(" k{nth}")).collect::<String>());
        for db in [1, 3, 4, 31] {
            assert_eq!(pipeline(&mut site.connect(2), [&format!("SELECT {db}"), &exists])[1], ":50", "{db}");
        }
        assert_nothing_lost(&mut site.connect(1), "w", &written);
    }
}

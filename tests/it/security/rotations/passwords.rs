//! Passwords for other servers and of memcached clients: how they change, and that no stored data has them.

use std::collections::BTreeSet;
use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::path::Path;

use shoal_testkit::Server;
use shoal_testkit::resp::Client;

use super::{SECRET, Site, block, field, log, log_in, until};
use crate::harness;
use crate::harness::asking::says;

const OTHERS: &str = "Passwords for other servers";
const ADVICE: &str = "the upstream-auth of cache 'pages' is missing";

/// A server with a password, and a client of it.
fn server() -> (Server, Client) {
    let server = harness::node(&["--requirepass", "old-password"]);
    let client = log_in(server.resp_addr(), "old-password").expect("the password is accepted");
    (server, client)
}

fn has(bytes: &[u8], part: &str) -> bool {
    memchr::memmem::find(bytes, part.as_bytes()).is_some()
}

/// The contents of all files below `path`.
fn stored(path: &Path) -> Vec<u8> {
    match fs::read_dir(path) {
        Ok(entries) => entries.flatten().map(|entry| stored(&entry.path())).collect::<Vec<_>>().concat(),
        Err(_) => fs::read(path).unwrap_or_default(),
    }
}

/// What `redis-cli --rdb` gets.
fn backup(node: &Server) -> Vec<u8> {
    let mut stream = BufReader::new(harness::raw(node.resp_addr()));
    stream.get_mut().write_all(b"REPLCONF rdb-only 1\r\nSYNC\r\n").expect("sent");
    let length = (&mut stream).lines().find_map(|line| line.expect("a line").strip_prefix('$')?.parse().ok());
    let mut bytes = vec![0; length.expect("a snapshot")];
    stream.read_exact(&mut bytes).expect("all of it");
    bytes
}

fn assert_no_password(bytes: &[u8]) {
    assert!(has(bytes, "upstream-auth=<") && !has(bytes, "-password"));
}

/// How many different encrypted passwords there are in `bytes`.
fn envelopes(bytes: &[u8]) -> usize {
    const NAME_BYTES: usize = 42;
    let starts = memchr::memmem::find_iter(bytes, "envelope <sealed>");
    starts.filter_map(|at| bytes.get(at..at + NAME_BYTES)).collect::<BTreeSet<_>>().len()
}

fn in_cache(mut client: Client, line: &str) -> String {
    assert_eq!(says(&mut client, "SELECT 1"), "+OK");
    says(&mut client, line)
}

#[test]
fn a_lone_node_asks_for_the_password_after_a_restart_or_restore_and_loses_nothing() {
    for (lines, remedy) in [
        ("", "upstream-auth=old-password"),
        ("appendonly yes\nappendfsync always\n", "upstream=none upstream-auth=default"),
    ] {
        let (server, mut direct) = server();
        says(&mut direct, "MSET theirs 1 changed 1");
        let mut site = Site::start(1, lines, "");
        let servers =
            format!("upstream=redis,{} upstream-mode=warm upstream-timeout=20000", server.resp_addr());
        site.run(&format!("CACHE SET pages db=1 {servers} upstream-auth=old-password"));
        assert_eq!(in_cache(site.client(0), "SET ours 2"), "+OK");
        site.run("SAVE");
        assert_no_password(&stored(&site.places[0].dir));
        assert_no_password(&backup(&site.nodes[0]));

        site.restart_all(lines);
        assert!(log(&site.nodes[0]).contains(ADVICE));
        assert_eq!(in_cache(site.client(0), "STRLEN ours"), ":1");
        let refusal = in_cache(site.client(0), "INCR theirs");
        assert!(refusal.starts_with("-ERR upstream"), "{refusal}");
        assert_eq!(in_cache(site.client(0), "SET changed 7"), "+OK");
        assert_eq!(says(&mut direct, "EXISTS theirs changed"), ":2");
        site.run("CACHE SET pages upstream-auth=old-password");
        assert_eq!(in_cache(site.client(0), "INCR theirs"), ":2");
        until("the server learns of the write", || says(&mut direct, "GET changed") == r#""7""#);

        let (target, mut restore) = (harness::node(&[]), harness::command());
        restore.arg("restore").arg(site.places[0].dir.join("dump.rdb")).arg(target.resp_addr().to_string());
        let output = restore.output().expect("it runs");
        assert!(has(&output.stderr, ADVICE) && has(&output.stderr, "No key has been written"), "{output:?}");
        assert_eq!(says(&mut target.connect(), &format!("CACHE SET pages {remedy}")), "+OK");
        let output = restore.output().expect("it runs");
        assert!(output.status.success(), "{output:?}");
        assert_eq!(in_cache(target.connect(), "STRLEN ours"), ":1");
    }
}

#[test]
fn a_cluster_changes_the_password_under_load_and_keeps_it_only_for_those_with_its_secret() {
    let (server, mut direct) = server();
    let address = server.resp_addr();
    let mut site = Site::start(2, "cluster-secret old-secret\nappendonly yes\n", "");
    site.run(&format!(
        "CONFIG SET upstream 'redis {address}' upstream-mode proxy upstream-timeout 20000 upstream-auth old-password\n\
         CACHE SET pages db=1 upstream=redis,{address} upstream-auth=default,old-password"
    ));
    let (load, mut subscriber) = (site.load(), site.client(1));
    says(&mut subscriber, "SUBSCRIBE news");
    says(&mut direct, "ACL SETUSER default >new-password");
    site.run(&block(OTHERS, 0));
    site.run(&block(SECRET, 2));
    site.await_none(&["links_previous_secret"]);
    says(&mut direct, "ACL SETUSER default <old-password");
    drop(load);
    assert_eq!(says(&mut direct, "PUBLISH news 1"), ":1");
    assert!(subscriber.recv().expect("a message").to_string().contains("message"));
    // Three logins have been encrypted under the old secret, and one is under the new.
    until("the new secret opens the password", || envelopes(&stored(&site.places[0].dir)) >= 4);
    // Once a later change is agreed on, that one is too.
    site.run("CONFIG SET upstream-timeout 30000");
    site.places.iter().for_each(|place| assert_no_password(&stored(&place.dir)));

    site.restart_all("cluster-secret new-secret\n");
    assert_eq!(says(&mut site.client(0), "INCR n"), ":1");
    assert_eq!(in_cache(site.client(1), "INCR n"), ":2");
    assert!(!log(&site.nodes[1]).contains("is missing"));

    until("the old secret opens nothing", || {
        site.nodes.iter().any(|node| log(node).contains("only this node's cluster-secret opens"))
    });
    site.run("CONFIG SET upstream-timeout 20000");
    site.restart_all("cluster-secret old-secret\n");
    assert!(log(&site.nodes[1]).contains(ADVICE));
    assert!(says(&mut site.client(1), "INCR n").contains("its password is missing"));
    site.run(&block(OTHERS, 0));
    until("it has the password again", || in_cache(site.client(1), "STRLEN n") == ":1");
}

#[test]
fn a_follower_changes_its_password_without_a_new_copy() {
    let (server, mut direct) = server();
    let site = Site::start(1, "masterauth old-password\n", "");
    site.run(&format!("REPLICAOF 127.0.0.1 {}", server.resp_addr().port()));
    let arrives = |direct: &mut Client, key| {
        says(direct, &format!("SET {key} 1"));
        until(key, || says(&mut site.client(0), &format!("EXISTS {key}")) == ":1");
    };
    arrives(&mut direct, "copied");
    arrives(&mut direct, "streamed");
    let copies = field(&mut direct, "sync_full");
    says(&mut direct, "ACL SETUSER default >new-password");
    site.run(&block(OTHERS, 1));
    says(&mut direct, "ACL SETUSER default <old-password");
    arrives(&mut direct, "later");
    assert_eq!(field(&mut direct, "sync_full"), copies);
    assert_ne!(says(&mut direct, "CLIENT KILL USER default"), ":0");
    arrives(&mut direct, "after-a-new-login");
}

/// The nodes must not pass the old password on to each that restarts with the new one.
#[test]
fn a_standby_takes_the_password_for_its_source_from_changed_files() {
    let (server, mut direct) = server();
    let mut site = Site::start(2, "masterauth old-password\n", "");
    site.run(&format!("REPLICAOF 127.0.0.1 {}", server.resp_addr().port()));
    says(&mut direct, "ACL SETUSER default >new-password");
    site.write("masterauth new-password\n");
    for at in [1, 0] {
        site.stop(at);
        site.nodes[at] = site.spawn(at);
        site.settle();
    }
    for line in ["ACL SETUSER default <old-password", "CLIENT KILL USER default", "SET later 1"] {
        says(&mut direct, line);
    }
    until("it follows again", || says(&mut site.client(0), "EXISTS later") == ":1");
}

#[test]
fn memcached_clients_have_two_passwords_for_a_while() {
    let node = harness::node(&[]);
    let [both, command] = [0, 1].map(|number| block("Logins of memcached clients", number));
    let command = command.trim_end().replace("/etc/shoal", &node.dir().display().to_string());
    let admits = |password| {
        let mut stream = harness::raw(node.memcached_addr());
        write!(stream, "set login 0 0 16\r\napp {password}\r\n").expect("sent");
        BufReader::new(stream).lines().next().is_some_and(|line| line.expect("a line") == "STORED")
    };
    for (lines, expected) in [(&*both, [true, true]), ("app:new-password", [false, true])] {
        fs::write(node.dir().join("logins"), lines).expect("written");
        assert!(says(&mut node.connect(), &command).contains("+OK"));
        assert_eq!(["old-password", "new-password"].map(admits), expected);
    }
}

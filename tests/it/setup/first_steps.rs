//! What people type first: `shoal init`, `shoal status`, `shoal help`, lists of members, and secrets outside the file.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use shoal_testkit::server::free_port;
use shoal_testkit::{Server, TempDir};

use crate::harness::asking::says;
use crate::harness::cluster::{SETTLES, signal};
use crate::harness::{self, eventually_within, text};

/// Whether the program succeeds in `dir`, and all that it prints.
fn run(dir: &Path, line: &str, variables: &[(&str, &str)]) -> (bool, String) {
    let mut command = harness::command();
    command
        .args(line.split(' '))
        .current_dir(dir)
        .env_remove("REDISCLI_AUTH")
        .envs(variables.iter().copied());
    let output = command.output().expect("it runs");
    (output.status.success(), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into())
}

fn start(mut command: Command, port: u16) -> Server {
    command.args(["--workers", "2"]);
    Server::other(command, Some(([127, 0, 0, 1], port).into()), None).expect("it starts")
}

fn with_file(file: &Path, more: &[&str]) -> Command {
    let mut command = harness::command();
    command.arg(file).args(more);
    command
}

#[test]
fn the_files_of_init_make_a_cluster_whose_status_has_a_verdict() {
    let dir = TempDir::new().expect("a directory");
    let [ports, bus] = [(); 2].map(|()| [(); 3].map(|()| free_port().expect("a free port")));
    let addresses = Vec::from_iter(
        ports.iter().zip(["a", "b", "c"]).map(|(port, zone)| format!("127.0.0.1:{port}={zone}")),
    );
    let line = format!("init --for sessions,pages,queues --memory 64mb {}", addresses.join(" "));
    let (has_succeeded, steps) = run(&dir, &line, &[]);
    assert!(has_succeeded && steps.contains("shoal node3.conf &") && steps.contains("/2"), "{steps}");
    let password = fs::read_to_string(dir.join("password")).expect("a file").trim().to_string();
    assert!(password.len() >= 32 && !steps.contains(&password));
    for file in ["node1.conf", "gateway-c.conf", "password"] {
        assert_eq!(dir.join(file).metadata().expect(file).permissions().mode() & 0o777, 0o600);
    }

    // The usual ports for other nodes may be taken on this machine.
    let join =
        Vec::from_iter(ports.iter().zip(bus).map(|(port, bus)| format!("127.0.0.1:{port}@{bus}"))).join(",");
    let node = |at: usize| {
        let more =
            ["--cluster-port", &bus[at].to_string(), "--join", &join, "--cluster-rebuild-delay", "600"];
        start(with_file(&dir.join(format!("node{}.conf", at + 1)), &more), ports[at])
    };
    let (nodes, port) = ([0, 1, 2].map(node), free_port().expect("a free port"));
    let gateway =
        start(with_file(&dir.join("gateway-a.conf"), &["--port", &port.to_string(), "--join", &join]), port);
    let status = |server: &Server| {
        run(&dir, &format!("status {}", server.resp_addr()), &[("REDISCLI_AUTH", &password)])
    };
    let await_verdict = |server: &Server, start: &str| {
        eventually_within(SETTLES, start, || {
            let (has_succeeded, said) = status(server);
            assert_eq!(has_succeeded, said.starts_with("healthy"), "{said}");
            said.starts_with(start)
        });
    };
    let healthy = "healthy: all keys are served by 3 nodes, with 2 copies of each; 1 gateway is connected\n";
    [&nodes[1], &gateway].into_iter().for_each(|server| await_verdict(server, healthy));
    let (has_succeeded, said) = run(&dir, &format!("status -p {}", ports[0]), &[]);
    assert!(!has_succeeded && said.contains("\nto do: give the password"), "{said}");

    // Pages overflow the memory, and no session is lost or refused.
    let mut client = gateway.connect();
    for line in [&format!("AUTH {password}"), "SELECT 1", "SET sess:1 ann", "SELECT 2"] {
        assert_eq!(says(&mut client, line), "+OK", "{line}");
    }
    let page = "x".repeat(100 << 10);
    for number in 0..1200 {
        let db = if number < 1150 { 2 } else { 1 };
        assert_eq!(says(&mut client, &format!("SELECT {db}")), "+OK");
        assert_eq!(
            text(&client.call(&["SET", &number.to_string(), &page]).expect("a reply")),
            "OK",
            "{number}"
        );
    }
    assert_eq!(says(&mut client, "DBSIZE"), ":51");

    signal(&nodes[2], "KILL");
    await_verdict(&nodes[0], &format!("degraded: {} is down", nodes[2].resp_addr()));
    assert!(
        status(&nodes[0]).1.lines().nth(1).is_some_and(|line| line.starts_with("to do: start 127.0.0.1:"))
    );
    await_verdict(&nodes[2], "unreachable: ");
    signal(&nodes[1], "KILL");
    await_verdict(&nodes[0], "unavailable: ");
}

#[test]
fn init_overwrites_nothing_and_makes_new_secrets_each_time() {
    let dir = TempDir::new().expect("a directory");
    fs::write(dir.join("gateway.conf"), "mine").expect("written");
    let (has_succeeded, said) = run(&dir, "init 10.0.0.1 10.0.0.2 10.0.0.3", &[]);
    assert!(!has_succeeded && said.contains("gateway.conf exists"), "{said}");
    assert_eq!(fs::read_dir(&*dir).expect("a directory").count(), 1);
    assert_eq!(fs::read_to_string(dir.join("gateway.conf")).expect("a file"), "mine");

    let secrets = ["sessions", "pages", "queues"].map(|purpose| {
        assert!(run(&dir, &format!("init --dir {purpose} --for {purpose} one,two,three"), &[]).0);
        let gateway = shoal::config::Config::load(dir.join(purpose).join("gateway.conf")).expect("valid");
        let node = fs::read_to_string(dir.join(purpose).join("node2.conf")).expect("a file");
        assert_eq!(node.contains("\nappendonly yes\n"), purpose != "pages");
        assert_eq!(node.contains("\nsave \"\"\n"), purpose == "pages");
        fs::write(dir.join("here.conf"), node.replace("/var/lib/shoal", ".")).expect("written");
        assert!(run(&dir, "here.conf --check-config", &[]).0, "{node}");
        let secret = gateway.text(shoal::config::id::CLUSTER_SECRET).to_string();
        assert!(node.contains(&format!("\ncluster-secret {secret}\n")));
        secret
    });
    assert!(secrets[0] != secrets[1] && secrets[1] != secrets[2]);
}

#[test]
fn init_writes_rules_that_drop_keys_or_writes_only_on_request() {
    for (options, evicts, drops_writes) in
        [("", false, false), ("--for sessions,pages ", true, false), ("--tombstones ", false, true)]
    {
        let dir = TempDir::new().expect("a directory");
        assert!(run(&dir, &format!("init {options}one,two,three"), &[]).0);
        let file = fs::read_to_string(dir.join("node1.conf")).expect("a file");
        let rules = file.split_once("\nmaxmemory 75%\n").expect("a limit").1;
        fs::write(dir.join("rules.conf"), rules).expect("written");
        let node = harness::node(&["--include", &dir.join("rules.conf").to_string_lossy()]);
        let mut client = node.connect();
        for line in ["SELECT 1", "HSET sess:1 step 1", "DEL sess:1", "HSET sess:1 user ada"] {
            assert!(!says(&mut client, line).starts_with('-'), "{line}");
        }
        assert_eq!(says(&mut client, "EXISTS sess:1") == ":0", drops_writes, "{options}");
        assert_eq!(
            says(&mut client, "CONFIG GET cache maxmemory-policy").contains("allkeys"),
            evicts,
            "{options}"
        );
    }
}

#[test]
fn init_gives_no_node_the_port_of_another_server() {
    let (dir, other) = (TempDir::new().expect("a directory"), harness::node(&[]));
    let [a, b] = [(); 2].map(|()| free_port().expect("a free port"));
    let (has_succeeded, said) =
        run(&dir, &format!("init 127.0.0.1:{a} {} 127.0.0.1:{b}", other.resp_addr()), &[]);
    assert!(!has_succeeded && said.contains(&format!("{} is in use", other.resp_addr())), "{said}");
    assert_eq!(fs::read_dir(&*dir).expect("a directory").count(), 0);
}

#[test]
fn published_placeholders_protect_nothing_and_are_refused() {
    let dir = TempDir::new().expect("a directory");
    fs::write(dir.join("cluster.conf"), include_str!("../../../conf/cluster.conf")).expect("written");
    fs::write(dir.join("gateway.conf"), include_str!("../../../conf/gateway.conf")).expect("written");
    fs::write(dir.join("secret"), "change-me\n").expect("written");
    for (line, variable, directive) in [
        ("cluster.conf --requirepass own", "NONE", "cluster-secret"),
        ("cluster.conf --cluster-secret own", "NONE", "requirepass"),
        ("gateway.conf", "NONE", "cluster-secret"),
        ("--cluster-secret-file secret", "NONE", "cluster-secret"),
        ("--workers 1", "SHOAL_CLUSTER_SECRET", "cluster-secret"),
    ] {
        let (has_succeeded, said) = run(&dir, &format!("{line} --check-config"), &[(variable, "change-me")]);
        assert!(
            !has_succeeded && said.contains(&format!("{directive}: this is the manual's")),
            "{line}: {said}"
        );
    }
    let node = harness::node(&["--cluster-secret", "own", "--cluster-secret-previous", "change-me"]);
    for line in ["CONFIG SET cluster-secret change-me", "CONFIG SET requirepass change-me"] {
        assert!(says(&mut node.connect(), line).contains("placeholder"), "{line}");
    }
}

#[test]
fn help_and_version_are_not_taken_for_files() {
    let dir = TempDir::new().expect("a directory");
    for (word, option) in [("help", "--help"), ("version", "--version"), ("help status", "status --help")] {
        assert_eq!(run(&dir, word, &[]), (true, run(&dir, option, &[]).1));
    }
    let (has_succeeded, said) = run(&dir, "start", &[]);
    assert!(
        !has_succeeded && said.contains("neither a file nor a subcommand") && said.contains("--help"),
        "{said}"
    );
    fs::write(dir.join("help"), "no-such-directive 1\n").expect("written");
    assert!(run(&dir, "help", &[]).1.contains("no such directive"));
}

#[test]
fn subcommands_name_what_is_wrong_with_their_arguments() {
    let dir = TempDir::new().expect("a directory");
    for (line, complaint) in [
        ("init --memory 1xb a b c", "shoal init: invalid value '1xb' for '--memory"),
        ("init 127.0.0.1:1= 127.0.0.1:2= 127.0.0.1:3=", "\"127.0.0.1:1=\" has an empty zone"),
        ("local --nodes 0", "invalid value '0' for '--nodes"),
        ("local --node 3", "perhaps --nodes"),
        ("health --wait x h.sock", "shoal health: invalid value 'x' for '--wait"),
        ("health --saf h.sock", "shoal health: unexpected argument '--saf'"),
        ("status 127.0.0.1:240010", "the port is out of range"),
        ("status 127.0.0.1::24001", "no address of a machine"),
        ("restore --skip-unknown-types yes b.rdb 127.0.0.1:1", "write --skip-unknown-types=yes"),
    ] {
        let (has_succeeded, said) = run(&dir, line, &[]);
        assert!(!has_succeeded && said.contains(complaint), "{line}: {said}");
    }
    assert_eq!(fs::read_dir(&*dir).expect("a directory").count(), 0);
}

#[test]
fn members_are_listed_as_people_write_them() {
    let dir = TempDir::new().expect("a directory");
    let file = dir.join("shoal.conf");
    let join = |text: &str| {
        fs::write(&file, text).expect("written");
        shoal::config::Config::load(&file).map(|config| config.text(shoal::config::id::JOIN).to_string())
    };
    for text in
        ["join a:1,b:2,[::1]:3@4", "join a:1, b:2, [::1]:3@4,", "join a:1\njoin b:2 a:1\njoin [::1]:3@4"]
    {
        assert_eq!(join(text).expect(text), "a:1 b:2 [::1]:3@4");
    }
    for text in [
        "join a:1;b:2",
        "join [\"a:1\",\"b:2\"]",
        "join redis://a:1",
        "join a,b:1",
        "join ,",
        "join a:1\u{a0}b:2",
    ] {
        assert!(join(text).is_err(), "{text}");
    }
    fs::write(dir.join("other.conf"), "join other:1\n").expect("written");
    assert_eq!(
        join(&format!("include {}\njoin a:1", dir.join("other.conf").display())).expect("valid"),
        "a:1"
    );
}

#[test]
fn a_character_that_only_looks_like_a_space_is_named() {
    let dir = TempDir::new().expect("a directory");
    fs::write(dir.join("users.acl"), "user ann on\n\nuser bob on\u{a0}>hidden ~*\n").expect("written");
    fs::write(dir.join("users.conf"), "user bob on\u{a0}>hidden ~*\n").expect("written");
    fs::write(dir.join("size.conf"), "maxmemory 1gb\u{a0}\n").expect("written");
    for (line, place) in
        [("--aclfile users.acl", "users.acl:3"), ("users.conf", "user number 1"), ("size.conf", "size.conf")]
    {
        let (has_succeeded, said) = run(&dir, &format!("{line} --check-config"), &[]);
        assert!(!has_succeeded && said.contains(place) && said.contains("non-breaking space"), "{said}");
        assert!(!said.contains("hidden"), "{said}");
    }
}

#[test]
fn secrets_come_from_files_or_the_environment_and_stay_there() {
    let dir = TempDir::new().expect("a directory");
    let (file, secret) = (dir.join("shoal.conf"), dir.join("secret"));
    fs::write(&secret, "\u{feff}a \"long\" word\r\n").expect("written");
    let path = secret.to_string_lossy();
    for (line, variable, value) in [
        (format!("requirepass-file {path}"), "SHOAL_REQUIREPASS", ""),
        ("requirepass change-me".into(), "SHOAL_REQUIREPASS", "a \"long\" word"),
        (String::new(), "SHOAL_REQUIREPASS_FILE", &path),
    ] {
        let port = free_port().expect("a free port");
        fs::write(&file, format!("port {port}\nmemcached-port 0\n{line}\n")).expect("written");
        let mut command = with_file(&file, &[]);
        command.env(variable, value);
        let node = start(command, port);
        let mut client = node.connect();
        assert_eq!(text(&client.call(&["AUTH", "a \"long\" word"]).expect("a reply")), "OK", "{line}");
        assert_eq!(says(&mut client, "CONFIG REWRITE"), "+OK");
        assert!(!fs::read_to_string(&file).expect("a file").contains("long"), "{line}");
    }
    for (contents, complaint) in [("\n", "is empty"), ("one\ntwo\n", "on one line")] {
        fs::write(&secret, contents).expect("written");
        let (has_succeeded, said) = run(&dir, "--cluster-secret-file secret --check-config", &[]);
        assert!(!has_succeeded && said.contains(complaint), "{said}");
    }
    assert!(
        run(&dir, "--check-config", &[("SHOAL_CLUSTER_SECRET_FILE", "none")]).1.contains("cannot read none")
    );
}

//! A node starts from twemproxy's file.

use std::net::SocketAddr;

use shoal::config::{Startup, parse_command_line};
use shoal_testkit::server::free_port;
use shoal_testkit::{Server, TempDir};

use super::{assert_has, pipeline, servers, twemproxy};
use crate::harness::asking::says;
use crate::harness::{self, text};

const POOL: &str = "a:\n  listen: 127.0.0.1:7001\n  redis: true\n  servers:\n   - 127.0.0.1:7002:1\n";

/// The directives that a `file` and further `args` give, or the error.
fn read(file: impl AsRef<[u8]>, args: &[&str]) -> String {
    let dir = TempDir::new().unwrap();
    std::fs::write(dir.join("n.yml"), file).unwrap();
    match parse_command_line([dir.join("n.yml").into()].into_iter().chain(args.iter().map(Into::into))) {
        Ok(Startup::Serve(config)) => {
            format!("{:?}", config.get(&[b"cache", b"bind", b"requirepass", b"*unixsocket*"]))
        }
        Ok(Startup::Print(text)) => text,
        Err(error) => error.to_string(),
    }
}

#[test]
fn a_node_takes_the_place_of_twemproxy() {
    let (Some(redises), Some(memcached)) =
        (servers("redis-server", 2, &["--requirepass", "007"]), servers("memcached", 1, &[]))
    else {
        return;
    };
    let [old, new, pages] = [(); 3].map(|()| SocketAddr::from(([127, 0, 0, 1], free_port().unwrap())));
    let carts = |listen| {
        format!(
            "carts:\n  listen: {listen}\n  redis: true\n  redis_auth: 007\n  hash: murmur\n  hash_tag: \"::\"\n  servers:\n   - {}:2 old:6379\n   - {}:1 b\n",
            redises[0].resp_addr(),
            redises[1].resp_addr()
        )
    };
    let Some(before) = twemproxy(&carts(old), old.port()) else { return };
    let each = |line: &str| Vec::from_iter((0..50).map(|n| line.replace('#', &format!("k:{n}:x")))).join(";");
    pipeline(&mut before.connect(), &format!("AUTH 007;{}", each("SET # v")));

    let (dir, mut command) = (TempDir::new().unwrap(), harness::command());
    let file = format!(
        "pages:\n  listen: {pages}\n  servers: ['{}:1']\n{}",
        memcached[0].memcached_addr(),
        carts(new)
    );
    std::fs::write(dir.join("nutcracker.conf"), file).unwrap();
    command.arg(dir.join("nutcracker.conf")).args(["--requirepass", "", "--upstream-timeout", "60000"]);
    let node = Server::other(command, Some(new), Some(pages)).expect("it starts");
    assert_eq!(
        pipeline(&mut node.connect(), &each("GET #")).iter().map(text).collect::<String>(),
        "v".repeat(50)
    );
    node.connect_memcached().line("set page 0 0 1\r\nx").unwrap();
    assert_has(&memcached[0].connect_memcached().line("get page").unwrap(), "VALUE page");
    assert_has(&says(&mut node.connect(), "CONFIG REWRITE"), "-ERR");
}

#[test]
fn files_are_read_as_editors_save_them() {
    let right = read(POOL, &[]);
    assert_has(&right, "a db=0 port=7001 upstream=redis,127.0.0.1:7002 upstream-mode=proxy");
    let windows = format!("\u{feff}---\n{POOL}").replace('\n', " # note\r\n");
    let utf16 = windows.encode_utf16().flat_map(u16::to_le_bytes).collect();
    let json = r#"{"a": {"servers": ["127.0.0.1:7002:1"], "redis": True, "listen": "localhost:7001"}}"#;
    for file in [utf16, windows.into_bytes(), json.into()] {
        assert_eq!(read(file, &[]), right);
    }
}

#[test]
fn each_setting_is_taken_or_named() {
    let other = |listen: &str| format!("b:\n  listen: {listen}\n  servers: ['::1:7004:3']\n");
    for (more, part) in [
        ("  redis_auth: 007", r#"("requirepass", "007")"#),
        ("  redis_db: 3\n  auto_eject_hosts: true", "upstream-db=3 upstream-eject=yes"),
        (&other("/run/b.sock 0660"), "b db=0 upstream=memcached,[::1]:7004:3"),
        ("  sentinels: [x]", "'sentinels': this setting is not supported"),
        ("  hash:\u{a0}md5", "line 6: replace the non-breaking space"),
        ("  hash: sha1", "pool 'a': 'hash'"),
        ("  hash_tag: {}", "use quotes"),
        ("  redis: false", "line 3 has the same name"),
        ("   - 127.0.0.1:7003", "host:port:weight"),
        ("b:\n  redis: true", "servers is missing"),
        (&other("127.0.0.1:7001"), "port 7001 belongs"),
        (&other("0.0.0.0:7003"), "choose it with --bind"),
        (&format!("  redis_auth: pw\n{}", other("127.0.0.1:7003")), "choose it with --requirepass"),
        (&(other("/b") + &other("/c").replace("b:", "c:")), "only one pool can have a Unix socket"),
    ] {
        assert_has(&read(format!("{POOL}{more}"), &[]), part);
    }
    for without_pools in ["---", "", "# generated\n"] {
        assert_has(&read(without_pools, &[]), "expected names of pools");
    }
    assert_has(&read(format!("{POOL}  preconnect: true"), &["--check-config"]), "no effect here: preconnect");
}

#[test]
fn what_only_looks_like_twemproxy_is_read_as_directives() {
    assert_has(
        &read("# note\nrequirepass a:b\nupstream redis a:6379:1 b:6379", &[]),
        r#"("requirepass", "a:b")"#,
    );
}

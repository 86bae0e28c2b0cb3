//! Keys that twemproxy or libmemcached has placed are found through a node.

use std::net::SocketAddr;
use std::process::Command;

use shoal_testkit::resp::Client;
use shoal_testkit::server::free_port;
use shoal_testkit::{Server, TempDir, missing};

use super::{installed, proxy, servers, twemproxy};
use crate::harness::asking::says;

const HASHES: &str =
    "fnv1a_64 fnv1_64 fnv1a_32 fnv1_32 one_at_a_time md5 crc16 crc32 crc32a hsieh murmur jenkins";

/// Keys of many lengths, with bytes above 127 at all places, and with whole, empty and unfinished hash tags.
fn keys() -> Vec<String> {
    let key = |n: usize| {
        let [head, tail] = [n % 7, n % 5].map(|kind| ["", "é", "{", "{}", "鍵}", "{ключ", "user:"][kind]);
        format!("{head}{n}{}{tail}", "x".repeat(n % 29))
    };
    (0..10_000).map(key).collect()
}

/// Gives the node these settings, and checks that it finds all `keys` with this `value`.
fn assert_found(node: &Server, settings: &str, keys: &[String], value: &str) {
    let mut client = node.connect();
    assert_eq!(says(&mut client, &format!("CONFIG SET {settings}")), "+OK", "{settings}");
    let found = if settings.contains("'redis ") {
        let words: Vec<&str> = ["MGET"].into_iter().chain(keys.iter().map(String::as_str)).collect();
        client
            .call(&words)
            .unwrap()
            .items()
            .iter()
            .filter(|item| item.text() == Some(value.as_bytes()))
            .count()
    } else {
        let items = node.connect_memcached().line(&format!("get {}", keys.join(" "))).unwrap();
        items.lines().filter(|line| *line == value).count()
    };
    assert_eq!(found, keys.len(), "{settings}");
}

#[test]
fn keys_are_found_where_twemproxy_has_put_them() {
    let (Some(memcacheds), Some(redises)) =
        (servers("memcached", 4, &[]), servers("redis-server", 3, &["--unixsocket", "s"]))
    else {
        return;
    };
    let listed = |addresses: Vec<SocketAddr>, tails: [&str; 4]| -> Vec<String> {
        addresses.iter().zip(tails).map(|(address, tail)| format!("{address}:{tail}")).collect()
    };
    let pool = |tails| ("memcached", listed(memcacheds.iter().map(Server::memcached_addr).collect(), tails));
    let redis = |tails| ("redis", listed(redises.iter().map(Server::resp_addr).collect(), tails));
    let (equal, weighted, named) = (["1"; 4], ["1", "7", "3", "2"], ["2 gamma", "1 b", "5 alpha", "1 zz"]);
    let sockets = redises.iter().map(|server| format!("{}/s:1", server.dir().display())).collect();
    let mut pools = vec![
        (("redis", sockets), "md5", "ketama", ""),
        (redis(equal), "fnv1a_64", "ketama", ""),
        (redis(named), "md5", "ketama", "{}"),
        (pool(weighted), "fnv1a_64", "ketama", "{}"),
        (pool(equal), "fnv1a_64", "modula", "{}"),
    ];
    // A ring depends on the upper bits of a hash, and remainders on all.
    pools.extend(HASHES.split(' ').map(|hash| (pool(named), hash, "modula", "")));
    let ports: Vec<u16> = pools.iter().map(|_| free_port().unwrap()).collect();
    let mut file = String::new();
    for (((kind, servers), hash, distribution, tag), port) in pools.iter().zip(&ports) {
        file +=
            &format!("p{port}:\n  listen: 127.0.0.1:{port}\n  redis: {}\n  hash: {hash}\n", *kind == "redis");
        file += &if tag.is_empty() { String::new() } else { format!("  hash_tag: \"{tag}\"\n") };
        file += &format!("  distribution: {distribution}\n  servers:\n   - {}\n", servers.join("\n   - "));
    }
    let address = |port: u16| SocketAddr::from(([127, 0, 0, 1], port));
    let Some(_twemproxy) = twemproxy(&file, ports[ports.len() - 1]) else { return };

    let (node, keys) = (proxy("", &[]), keys());
    for (((kind, servers), hash, distribution, tag), port) in pools.iter().zip(ports) {
        let value = format!("v{port}");
        crate::harness::eventually("it listens", || std::net::TcpStream::connect(address(port)).is_ok());
        if *kind == "redis" {
            let words: Vec<&str> =
                ["MSET"].into_iter().chain(keys.iter().flat_map(|key| [key.as_str(), &value])).collect();
            assert_eq!(Client::connect(address(port)).unwrap().call(&words).unwrap().to_string(), "+OK");
        } else {
            store(address(port), &keys, &value);
        }
        let settings = format!(
            "upstream '{kind} {}' upstream-hash {hash} upstream-distribution {distribution} upstream-hash-tag '{tag}'",
            servers.join(" ")
        );
        assert_found(&node, &settings, &keys, &value);
    }
}

/// Stores items through a twemproxy, which does not know the `mn` with which the usual client ends its requests.
fn store(address: SocketAddr, keys: &[String], value: &str) {
    use std::io::{Read, Write};
    let mut stream = crate::harness::raw(address);
    for keys in keys.chunks(1000) {
        let sets: String =
            keys.iter().map(|key| format!("set {key} 0 0 {}\r\n{value}\r\n", value.len())).collect();
        stream.write_all(sets.as_bytes()).unwrap();
        let mut replies = vec![0; "STORED\r\n".len() * keys.len()];
        stream.read_exact(&mut replies).unwrap();
    }
}

#[test]
fn keys_are_found_where_php_has_put_them() {
    const PROGRAM: &str = r#"
        if (!class_exists('Memcached')) exit(9);
        $m = new Memcached();
        $m->setOption(Memcached::OPT_BINARY_PROTOCOL, true);
        $m->setOption(Memcached::OPT_POLL_TIMEOUT, 60000);
        foreach (array_filter(explode(' ', $argv[2])) as $option) {
            [$name, $value] = explode('=', $option);
            $m->setOption(constant("Memcached::OPT_$name"), $value == '1' ? true : constant("Memcached::$value"));
        }
        $m->setOption(Memcached::OPT_PREFIX_KEY, $argv[5]);
        foreach (explode(' ', $argv[3]) as $server) $m->addServer(...explode(':', $server));
        foreach (file($argv[1], FILE_IGNORE_NEW_LINES) as $key) $m->set($key, $argv[4]) or exit(1);
    "#;
    let Some(all) = servers("memcached", 3, &[]) else { return };
    let (node, keys, dir) = (proxy("", &["--upstream-hash-tag", ""]), keys(), TempDir::new().unwrap());
    let modes = [
        ("", [1, 5, 2], "one_at_a_time", "libmemcached-modula", 10_000),
        ("LIBKETAMA_COMPATIBLE=1", [1, 5, 2], "md5", "ketama", 10_000),
        (
            "DISTRIBUTION=DISTRIBUTION_CONSISTENT",
            [1, 1, 1],
            "one_at_a_time",
            "libmemcached-consistent",
            10_000,
        ),
        (
            "DISTRIBUTION=DISTRIBUTION_CONSISTENT HASH=HASH_FNV1A_32",
            [1, 1, 1],
            "fnv1a_32",
            "libmemcached-consistent",
            1000,
        ),
        ("DISTRIBUTION=DISTRIBUTION_CONSISTENT", [1, 5, 2], "one_at_a_time", "libmemcached-consistent", 1000),
        ("HASH=HASH_CRC", [1, 1, 1], "crc32", "libmemcached-modula", 1000),
    ];
    let node_prefix = "upstream-key-prefix 'app: app:2:'";
    for (number, (options, weights, hash, distribution, count)) in modes.into_iter().enumerate() {
        let listed =
            all.iter().zip(weights).map(|(server, weight)| format!("{}:{weight}", server.memcached_addr()));
        let (listed, value, keys) =
            (listed.collect::<Vec<_>>().join(" "), format!("v{number}"), &keys[..count]);
        std::fs::write(dir.join("keys"), keys.join("\n")).unwrap();
        let prefix = ["app:", "app:2:", ""][number % 3];
        let mut php = Command::new("php");
        php.args(["-r", PROGRAM, "--"]).arg(dir.join("keys")).args([options, &listed, &value, prefix]);
        let Some(status) = installed("php", php.status()) else { return };
        if status.code() == Some(9) {
            return missing("php-memcached");
        }
        assert!(status.success(), "{options}");
        let settings = format!(
            "upstream 'memcached {listed}' upstream-hash {hash} upstream-distribution {distribution} {node_prefix}"
        );
        assert_found(
            &node,
            &settings,
            &Vec::from_iter(keys.iter().map(|key| format!("{prefix}{key}"))),
            &value,
        );
    }
}

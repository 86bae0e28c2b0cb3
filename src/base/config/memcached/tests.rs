//! Tests of memcached's options, by the directives that they come to.

use std::ffi::OsString;
use std::fs;

use shoal_testkit::TempDir;

use crate::config::{Config, Startup, parse_command_line};

fn start(line: &str) -> Result<Config, String> {
    match parse_command_line(line.split(' ').map(OsString::from)) {
        Ok(Startup::Serve(config)) => Ok(*config),
        Ok(Startup::Print(text)) => Err(text),
        Err(error) => Err(error.to_string()),
    }
}

/// Checks `name=value` pairs with commas between them.
fn assert_has(config: &Config, expected: &str, case: &str) {
    for (name, value) in expected.split(", ").map(|pair| pair.split_once('=').expect("a pair")) {
        assert_eq!(config.get(&[name.as_bytes()]), [(name.into(), value.into())], "{case}");
    }
}

#[test]
fn options_set_the_directives_that_mean_the_same() {
    for (line, expected) in [
        ("-p 11212", "memcached-port=11212, port=0, maxmemory=67108864, maxmemory-policy=allkeys-adaptive"),
        ("-m 128", "maxmemory=134217728, memcached-port=11211, bind=* -::*, protected-mode=no"),
        ("-c 50 -t 3 -I 2m -b 9", "maxclients=50, workers=3, memcached-max-item-size=2097152, tcp-backlog=9"),
        ("-dMm1024 -I512k", "daemonize=yes, maxmemory-policy=noeviction, maxmemory=1073741824"),
        ("-umemcache -P /run/m.pid -vv -U 0", "run-as-user=memcache, pidfile=/run/m.pid, loglevel=verbose"),
        ("-l 10.0.0.1,::1 -l localhost", "bind=10.0.0.1 ::1 localhost, protected-mode=no"),
        ("-l 10.0.0.1:7000,[::1]:7000 -p 1", "bind=10.0.0.1 ::1, memcached-port=7000"),
        ("-p 7000 -s /run/m", "memcached-port=0, port=0, memcached-unixsocket=/run/m, unixsocketperm=700"),
        ("-s /run/m -a 0766 --memcached-port 7000", "memcached-port=7000, unixsocketperm=766"),
        ("-F -A -Y /users", "memcached-flush-all=no, memcached-shutdown=yes, memcached-auth-file=/users"),
        (
            "-Z -o ssl_chain_cert=/c,idle_timeout=5",
            "memcached-port=0, memcached-tls-port=11211, tls-key-file=/c, tls-auth-clients=no, timeout=5",
        ),
        (
            "--memory-limit=8 --port=7000 --user=m",
            "maxmemory=8388608, memcached-port=7000, port=0, run-as-user=m",
        ),
        ("memcached --port 7000", "memcached-port=7000, port=0, maxmemory-policy=allkeys-adaptive"),
        // Directives hold, wherever they stand, and a port for Redis clients keeps its protection.
        ("--maxmemory-policy allkeys-lfu --maxmemory 0 -t 1", "maxmemory-policy=allkeys-lfu, maxmemory=0"),
        ("--maxmemory-policy noeviction -m 8", "maxmemory-policy=noeviction"),
        ("-m 8 --port 7000", "port=7000, memcached-port=11211, bind=127.0.0.1 -::1, protected-mode=yes"),
        (
            "--bind 10.0.0.1 -fe80::1 -m8 --requirepass -m",
            "bind=10.0.0.1 -fe80::1, maxmemory=8388608, requirepass=-m",
        ),
        ("--port 7000 -v", "loglevel=verbose, maxmemory=0, maxmemory-policy=noeviction"),
    ] {
        assert_has(&start(line).expect(line), expected, line);
    }
    let config = start("-X -W -r -f 1.1 -U 11211 -o modern,hashpower=20").expect("correct");
    assert_eq!(config.set_in_vain().as_deref(), Some("-r, -f, -U, -o hashpower"));
    assert_eq!(config.renamed(), [("keys".into(), String::new()), ("monitor".into(), String::new())]);
    assert_eq!(start("--user a on -del -@admin").expect("correct").users()[0].len(), 4);
}

#[test]
fn wrong_options_are_named() {
    for (line, said) in [
        ("-v", "Shoal "),
        ("-V", "Shoal "),
        ("-m", "-m needs a value"),
        ("-m lots", "command line: -m: argument must be a memory value"),
        ("-p 70000", "command line: -p: argument must be between 0 and 65535"),
        ("-dq", "what is \"-q\"?"),
        ("-m 64 65", "a value follows no option"),
        ("-maxmemory 1gb", "-maxmemory: a directive has two dashes"),
        ("-l a:1,b:2", "-l: all addresses must have the same port"),
        ("-l notls:a:1", "command line: -l: an address must be"),
        ("-S", "command line: -S: SASL"),
        ("-f node.conf", "command line: -f: this option of memcached takes a growth factor"),
        ("-n node.conf", "command line: -n: this option of memcached takes a number"),
        ("-D node.conf", "command line: -D: this option of memcached takes one character"),
        ("-B node.conf", "command line: -B: this option of memcached takes auto"),
        ("-o /etc/node", "command line: -o: this option of memcached takes names"),
    ] {
        let error = start(line).expect_err(line);
        assert!(error.starts_with(said), "{line}: {error}");
    }
}

#[test]
fn a_file_of_options_is_read_and_rewritten() {
    let dir = TempDir::new().expect("a directory");
    let path = dir.join("memcached.conf");
    let text = "# ours\n-d\nlogfile /var/log/m.log\n-m 32 # megabytes\n-u memcache\n-l 127.0.0.1\n-l ::1\n--port=7000\n";
    fs::write(&path, text).expect("written");
    let config = Config::load(&path).expect("correct");
    let expected = "daemonize=yes, logfile=/var/log/m.log, maxmemory=33554432, bind=127.0.0.1 ::1, \
                    memcached-port=7000, port=0, maxmemory-policy=allkeys-adaptive";
    assert_has(&config, expected, text);
    let _ = config.change(&[(b"maxmemory", b"1gb")], Default::default()).expect("correct");
    config.rewrite(None).expect("written");
    let rewritten = fs::read_to_string(&path).expect("there");
    assert_eq!(rewritten, format!("{text}# Generated by CONFIG REWRITE\nmaxmemory 1gb\n"));
}

#[test]
fn a_borrowed_option_brings_none_of_the_defaults_of_memcached() {
    const OWN: &str = "maxmemory-policy=noeviction, port=6379, protected-mode=yes";
    const OF_MEMCACHED: &str = "maxmemory-policy=allkeys-adaptive, port=0";
    const IMAGE: &str = "bind * -::*\nprotected-mode no\n";
    let dir = TempDir::new().expect("a directory");
    let path = dir.join("node.conf");
    for (text, line, expected) in [
        ("maxmemory-policy noeviction\n", "FILE -t 1", OWN),
        ("maxmemory-policy noeviction\n", "FILE memcached -m 8", "maxmemory-policy=noeviction"),
        ("requirepass word\n", "FILE -d", &format!("{OWN}, maxmemory=0, bind=127.0.0.1 -::1, daemonize=yes")),
        (
            "requirepass word\n",
            "FILE -m 8 -p 7000",
            &format!("{OWN}, maxmemory=8388608, memcached-port=7000"),
        ),
        ("requirepass word\n", "FILE --daemon --port 7000", "port=7000, memcached-port=11211"),
        ("requirepass word\n", "--include FILE -m 8", OWN),
        ("requirepass word\n-d\n", "FILE", OWN),
        ("port 0\nunixsocket /s\n", "FILE -d", "memcached-port=0, protected-mode=yes"),
        ("", "--gateway yes --join a:1 -d", OWN),
        ("", "--port 7000 -t 1", "maxmemory-policy=noeviction, maxmemory=0"),
        ("", "redis-server -d", OWN),
        ("", "-p 7000 --daemonize no", OF_MEMCACHED),
        ("-m 8\nadmin-port 9121\n", "FILE -d", OF_MEMCACHED),
        (IMAGE, "FILE -c 50", OF_MEMCACHED),
        (IMAGE, "FILE memcached --admin-port 9121", OF_MEMCACHED),
    ] {
        fs::write(&path, text).expect("written");
        let config = start(&line.replace("FILE", path.to_str().expect("UTF-8"))).expect(line);
        assert_has(&config, expected, &format!("{text}{line}"));
    }
}

//! The append-only files of Redis and Valkey.

use super::{contents, write};
use crate::harness::asking::says;
use crate::harness::disk::{Host, figure};
use crate::harness::eventually;
use crate::scripting::scripts::pipeline;
use shoal_testkit::Server;
use shoal_testkit::resp::encode;
use std::fs;

#[test]
fn the_directories_of_redis_and_valkey_load_and_stay_as_they_are() {
    for (program, preamble) in [
        ("redis-server", "yes"),
        ("redis-server", "no"),
        ("redis-server-8", "yes"),
        ("redis-server-8", "no"),
        ("valkey-server", "yes"),
    ] {
        let Some(mut host) = Host::new(&["--appendonly", "yes"]) else { return };
        let dir = host.dir.to_string_lossy().into_owned();
        let args = [
            "--dir",
            &dir,
            "--appendonly",
            "yes",
            // It may otherwise be killed before it has written its last commands.
            "--appendfsync",
            "always",
            "--aof-use-rdb-preamble",
            preamble,
            "--aof-timestamp-enabled",
            "yes",
        ];
        let Ok(other) = Server::like_redis(program, &args) else { return shoal_testkit::missing(program) };
        let mut client = other.connect();
        eventually("it is ready", || says(&mut client, "PING") == "+PONG");
        write(&mut client);
        says(&mut client, "BGREWRITEAOF");
        eventually("it is rewritten", || figure(&mut client, "aof_rewrite_in_progress") == "0");
        let more = [
            "XADD stream * g w",
            "XREADGROUP GROUP group other STREAMS stream >",
            "SPOP set",
            "SET brief 1 PX 200",
        ];
        pipeline(
            &mut client,
            more.into_iter().chain(["PERSIST brief", "MULTI", "INCR n", "LPOP list", "EXEC"]),
        );
        pipeline(&mut client, ["HSETEX hash EX 1000 FIELDS 1 h 3", "HPERSIST hash FIELDS 1 h"]);
        let reads = [
            "GET brief",
            "LRANGE list 0 -1",
            "SORT set ALPHA",
            "XRANGE stream - +",
            "HLEN hash",
            "GET script7",
            "GET n",
        ];
        let theirs = (contents(&mut client).split_off(1), pipeline(&mut client, reads));
        drop(other);
        let manifest = host.dir.join("appendonlydir/appendonly.aof.manifest");
        let listed = fs::read(&manifest).expect("a manifest");
        for _ in 0..2 {
            let mut client = host.start();
            assert_eq!(
                (contents(&mut client).split_off(1), pipeline(&mut client, reads)),
                theirs,
                "{program}\n{}",
                host.log()
            );
            host.kill();
        }
        assert!(!host.log().contains("passed over"), "{}", host.log());
        assert_eq!(fs::read(&manifest).expect("a manifest"), listed);
    }
}

#[test]
fn a_plain_file_loads_without_its_unfinished_transaction() {
    let Some(mut host) = Host::new(&[]) else { return };
    pipeline(&mut host.start(), ["SET saved 1", "SAVE"]);
    host.kill();
    host.args = vec!["--appendonly".into(), "yes".into()];
    let (snapshot, path) =
        (fs::read(host.dir.join("dump.rdb")).expect("saved"), host.dir.join("appendonly.aof"));
    let commands = |lines: &[&str]| {
        lines.iter().flat_map(|line| encode(&line.split(' ').collect::<Vec<_>>())).collect::<Vec<u8>>()
    };
    // The key was prolonged before it expired.
    let whole =
        commands(&["SET k 1", "PEXPIREAT k 1000", "INCR k", "PERSIST k", "SET old 1", "PEXPIREAT old 1000"]);
    for (rest, cause) in
        [(commands(&["NOSUCH k"]), "unknown command"), (b"garbage\r\n".to_vec(), "not a command")]
    {
        fs::write(&path, [&whole[..], &rest].concat()).expect("written");
        let log = host.refuses_to_start();
        assert!(
            log.contains(&format!("appendonly.aof: at offset {}", whole.len())) && log.contains(cause),
            "{log}"
        );
    }
    for (preamble, saved) in [(&[][..], ":0"), (&snapshot, ":1")] {
        let file = [preamble, &whole, &commands(&["MULTI", "DEL k"]), b"*1\r\n$4\r\nEX"].concat();
        fs::write(&path, &file).expect("written");
        let _ = fs::remove_dir_all(host.dir.join("appendonlydir"));
        assert_eq!(
            pipeline(&mut host.start(), ["GET k", "EXISTS old", "EXISTS saved"]),
            [r#""2""#, ":0", saved]
        );
        assert_eq!(fs::read(&path).expect("it is there"), file);
        host.kill();
    }
}

//! The files that tell which keys are suspects. With `SHOAL_WRITE_SAMPLE` set, each test first writes its samples.

use super::{host, with_suspects};
use crate::harness::asking::says;
use crate::harness::disk::await_rewrite;
use crate::harness::eventually;
use crate::migration::warm::{await_sync, check, figure, redis, run};
use std::slice::from_ref;

const LOG: &str = "log-1-suspects";
const SNAPSHOT: [(&str, &str); 2] =
    [("dump.rdb", "shoal-1-warm.rdb"), ("dump.rdb.complete", "shoal-1-warm.rdb.complete")];

fn write_log() -> Option<()> {
    let old = redis();
    let mut host = with_suspects("redis", old.resp_addr(), "{k}old 1 {k}replaced 1")?;
    run(host.server(), &["SET {k}based 1", "CONFIG SET appendonly yes"]);
    await_rewrite(&mut host.server().connect());
    run(host.server(), &["SET {k}replaced 5"]);
    eventually("the writes arrive", || figure(host.server(), "writes_pending") == 0.0);
    host.stop();
    host.keep_log(LOG);
    Some(())
}

/// The base has three keys, and lists two as suspects. A record replaces one of those.
#[test]
fn a_log_with_suspects() {
    if std::env::var_os("SHOAL_WRITE_SAMPLE").is_some() {
        write_log();
    }
    let old = redis();
    let Some(mut host) = host("redis", old.resp_addr()) else { return };
    host.args.extend(["--appendonly".into(), "yes".into()]);
    host.restore_log(LOG);
    check(&mut host.start(), &[("INCR {k}old", ":2"), ("INCR {k}replaced", ":6"), ("INCR {k}based", ":2")]);
    eventually("only the edit of the old key is withheld", || {
        says(&mut old.connect(), "MGET {k}old {k}replaced {k}based") == r#"[nil "6" "2"]"#
    });
}

fn write_snapshot() -> Option<()> {
    let old = redis();
    let mut host = host("redis", old.resp_addr())?;
    host.args.extend(["--save".into(), "900 1".into()]);
    check(&mut host.start(), &[("SET count 1", "+OK")]);
    await_sync(from_ref(host.server()));
    host.stop();
    SNAPSHOT.iter().for_each(|(file, sample)| host.keep_file(file, sample));
    Some(())
}

/// The snapshot was in sync with another server, so its key cannot be checked.
#[test]
fn a_snapshot_with_and_without_the_note_of_an_orderly_stop() {
    if std::env::var_os("SHOAL_WRITE_SAMPLE").is_some() {
        write_snapshot();
    }
    for (files, copied) in [(&SNAPSHOT[..], r#""2""#), (&SNAPSHOT[..1], "nil")] {
        let old = redis();
        let Some(mut host) = host("redis", old.resp_addr()) else { return };
        files.iter().for_each(|(file, sample)| host.restore_file(file, sample));
        check(&mut host.start(), &[("INCR count", ":2")]);
        check(&mut old.connect(), &[("GET count", copied)]);
    }
}

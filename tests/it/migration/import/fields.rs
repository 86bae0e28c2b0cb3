//! Imports of hashes with fields that have expired, and that the source has not removed yet.

use shoal_testkit::Server;

use super::{assert_same, await_info, await_that, cut_over, follow, info, read, source};
use crate::harness;
use crate::harness::asking::ask_node;

/// Commands on a hash `%` with an expiry, whose field `old` has expired and whose field `live` has not.
const STORIES: &[&[&str]] = &[
    &["HPERSIST % FIELDS 2 old live"],
    &["HEXPIRE % 5000 GT FIELDS 2 old live", "HINCRBY % live 1"],
    &["HPERSIST % FIELDS 2 old live", "RENAME % %b", "MOVE %b 1", "SWAPDB 1 2"],
    &["HDEL % old live"],
    &["HDEL % old live", "HSET % new 1"],
    &["SET %b text", "HGETDEL % FIELDS 2 old live", "RENAME % %b"],
    &["HDEL % live", "HSETEX % KEEPTTL FIELDS 1 old 1"],
    &["HDEL % live", "HSETEX % FNX FIELDS 1 old 1"],
    &["COPY % %b", "HINCRBY %b old 1"],
    &["COPY % %b", "HDEL %b live", "RPUSH %b x"],
    &["HDEL % live", "COPY % %b", "RENAME %b %c"],
];

fn tell(source: &Server, prefix: &str, stories: &[&[&str]]) {
    ask_node(source, "DEBUG SET-ACTIVE-EXPIRE 0");
    for (at, story) in stories.iter().enumerate() {
        let run = |line: &str| ask_node(source, &line.replace('%', &format!("{prefix}{at}")));
        run("HSETEX % EX 1000 FIELDS 2 old 100 live 1");
        run("EXPIRE % 9000");
        run("HPEXPIRE % 2 FIELDS 1 old");
        // A look at the field itself would remove it.
        run("SET clock 1 PX 3");
        harness::eventually("the field expires", || run("EXISTS clock") == ":0");
        story.iter().for_each(|line| drop(run(line)));
    }
}

/// Such fields must not come back to life, their hashes must keep their expiries, and RENAME must not stop the import.
#[test]
fn commands_that_meet_expired_fields_have_the_result_of_the_source() {
    for (program, right) in
        [("valkey-server", "+psync"), ("redis-server-8", "+psync"), ("valkey-server", "-psync")]
    {
        let Some(source) = source(program, &[]) else { continue };
        ask_node(&source, &format!("ACL SETUSER default {right}"));
        let node = harness::node(&[]);
        // The last story leaves an empty hash, on which the forked save of Valkey 9.1 crashes.
        tell(&source, "before", &STORIES[..STORIES.len() - usize::from(right == "+psync")]);
        follow(&node, &source);
        await_info(&node, "master_link_status", "up");
        if right == "+psync" {
            // The copy of this hash must neither lose an increment nor double one.
            tell(&source, "during", &STORIES[..1]);
            ask_node(&source, "SET told 1");
            await_that(&node, "the hash is mended", || {
                ask_node(&source, "HINCRBY during0 live 1");
                ask_node(&node, "EXISTS told") == ":1" && ask_node(&node, "HEXISTS during0 old") == ":0"
            });
            tell(&source, "last", STORIES);
            assert_eq!(info(&node, "shoal_import_warning"), "");
        }
        cut_over(&node);
        assert_same(&source, &node);
    }
}

#[test]
fn a_user_who_may_not_read_such_hashes_is_warned() {
    let Some(source) = source("valkey-server", &[]) else { return };
    ask_node(&source, "ACL SETUSER default -dump");
    let node = harness::node(&[]);
    follow(&node, &source);
    await_info(&node, "master_link_status", "up");
    tell(&source, "k", &STORIES[..1]);
    await_info(&node, "shoal_import_warning", "hashes with expired fields may differ");
    cut_over(&node);
    assert_eq!(read(&node, "HGET k0 live"), "1");
}

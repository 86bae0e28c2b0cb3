//! One node starts with a file that a failed template or a full disk has left. That used to remove the caches, the users and the
//! upstream of all nodes.

use super::{ADMIN, Site};
use crate::harness;

#[test]
fn a_file_that_is_empty_or_cut_changes_nothing_and_nor_does_its_repair() {
    let server = harness::node(&[]);
    let conf = format!(
        "copies 3\ncache s db=1 policy=noeviction\nupstream-mode proxy\nupstream redis {}\nupstream-timeout 50000\n",
        server.resp_addr()
    );
    let users =
        format!("{ADMIN}user default on >old ~* +@all\nuser leaver on >word\nuser app on >secret ~* +@all\n");
    let mut site = Site::start(
        &["--aclfile", "users.acl", "--cluster-secret", "s"],
        &[("shoal.conf", &conf), ("users.acl", &users)],
    );
    site.all_say("ACL SETUSER default resetpass >new", "OK");
    assert_eq!(site.ask(0, "ACL DELUSER leaver"), ":1");
    let before = ["CONFIG GET cache upstream*", "ACL LIST"].map(|line| (line, site.ask(0, line)));
    site.write(2, "users.acl", "# generated\n");
    assert!(site.ask(2, "ACL LOAD").contains("has no users"));
    let cut = (conf.trim_end_matches(['0', '\n']), users.trim_end_matches("ret ~* +@all\n"));
    for ((conf, users), warnings) in [(cut, 1), (("", ""), 1), ((&conf, &users), 0)] {
        site.write(2, "shoal.conf", conf);
        site.write(2, "users.acl", users);
        site.restart(2);
        site.await_that(
            || site.ask(0, "CLUSTER STATUS"),
            |seen| seen.matches("it is held until").count() == warnings && seen.contains("of 3 copies each"),
        );
        before.iter().for_each(|(line, reply)| site.all_say(line, reply));
    }
}

#[test]
fn an_empty_file_removes_nothing_that_no_other_file_has() {
    let mut site = Site { seats: Vec::new(), flags: &[] };
    for file in ["cache s db=1\nuser app on >word\n", "", ""] {
        site.add(&[("shoal.conf", file)]);
    }
    site.await_named("cache s", &[1, 2]);
    site.write(0, "shoal.conf", "");
    site.restart(0);
    site.all_say("CLUSTER STATUS", "user app, db of cache s: it is held");
    site.all_say("INFO cluster", "cluster_files_disagree:1");
    site.all_say("AUTH app word", "OK");
    assert_eq!([site.ask(1, "ACL DELUSER app"), site.ask(1, "CACHE DROP s")], [":1", "+OK"]);
    site.all_say("INFO cluster", "cluster_files_disagree:0");
}

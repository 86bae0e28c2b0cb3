//! One node starts with a file that a failed template or a full disk has left. That must not remove the caches, the
//! users or the upstream of all nodes.

use super::{ADMIN, Site};
use crate::harness;

mod long {
    use super::*;

    #[test]
    fn a_file_that_is_empty_or_cut_changes_nothing_and_nor_does_its_repair() {
        let server = harness::node(&[]);
        let conf = format!(
            "copies 3\ncache s db=1 policy=noeviction\nupstream-mode proxy\nupstream redis {}\nupstream-timeout 50000\n",
            server.resp_addr()
        );
        let users = format!(
            "{ADMIN}user default on >old ~* +@all\nuser leaver on >word\nuser app on >secret ~* +@all\n"
        );
        let mut site = Site::start(
            &["--aclfile", "users.acl", "--cluster-secret", "s"],
            &[("shoal.conf", &conf), ("users.acl", &users)],
        );
        site.all_say("ACL SETUSER default resetpass >new", "OK");
        assert_eq!(site.reply_or_error(0, "ACL DELUSER leaver"), ":1");
        let before =
            ["CONFIG GET cache upstream*", "ACL LIST"].map(|line| (line, site.reply_or_error(0, line)));
        site.write(2, "users.acl", "# generated\n");
        assert!(site.reply_or_error(2, "ACL LOAD").contains("has no users"));
        let cut = (conf.trim_end_matches(['0', '\n']), users.trim_end_matches("ret ~* +@all\n"));
        for ((conf, users), warnings) in [(cut, 1), (("", ""), 1), ((&conf, &users), 0)] {
            site.write(2, "shoal.conf", conf);
            site.write(2, "users.acl", users);
            site.restart(2);
            site.await_that(
                || site.reply_or_error(0, "CLUSTER STATUS"),
                |seen| {
                    seen.matches("it is held until").count() == warnings && seen.contains("of 3 copies each")
                },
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
        assert_eq!(
            [site.reply_or_error(1, "ACL DELUSER app"), site.reply_or_error(1, "CACHE DROP s")],
            [":1", "+OK"]
        );
        site.all_say("INFO cluster", "cluster_files_disagree:0");
    }

    /// These cuts must not pass for edits, although the printed values are no prefixes of the old ones.
    #[test]
    fn a_value_that_may_be_cut_waits_and_files_without_a_final_newline_work() {
        let lines = [
            ("requirepass long-word", "-word", "requirepass"),
            ("user app on ~* +@all >long-word", "-word", "user app"),
            ("cache s db=1 maxmemory=1024mb", "24mb", "maxmemory of cache s"),
            ("proto-max-bulk-len 100mb", "b", "proto-max-bulk-len"),
        ];
        let ending_with = |last: &str| {
            let others = Vec::from_iter(lines.iter().map(|(line, ..)| *line).filter(|line| *line != last));
            format!("{ADMIN}lfu-log-factor 77\n{}\n{last}", others.join("\n"))
        };
        let mut site = Site::start(&["--cluster-secret", "s"], &[("shoal.conf", &ending_with(lines[0].0))]);
        let before = ["CONFIG GET cache proto-max-bulk-len", "ACL LIST"]
            .map(|line| (line, site.reply_or_error(0, line)));
        for (line, lost, item) in lines {
            site.write(2, "shoal.conf", ending_with(line).strip_suffix(lost).unwrap());
            site.restart(2);
            site.all_say("CLUSTER STATUS", &format!("in effect: {item}: it is held"));
            before.iter().for_each(|(line, reply)| site.all_say(line, reply));
        }
        assert!(site.logs().contains("a file may end within requirepass"));

        // Earlier lines count at once, and so does a last one that cannot go on.
        let edited = |last| ending_with(last).replace("77", "7").replace("1024mb", "10mb");
        site.write(2, "shoal.conf", &edited(lines[2].0));
        site.restart(2);
        site.all_say("CONFIG GET cache", "maxmemory=10mb");
        site.all_say("CONFIG GET lfu-log-factor", "\"7\"");
        site.write_all("shoal.conf", &(edited(lines[0].0) + "s"));
        (0..3).for_each(|at| site.restart(at));
        site.all_say("AUTH long-words", "OK");
        site.all_say("INFO cluster", "cluster_files_disagree:0");
    }

    #[test]
    fn a_shortened_value_that_no_other_file_has_waits_for_its_newline() {
        let mut site = Site { seats: Vec::new(), flags: &[] };
        for file in ["lfu-log-factor 77\nuser app on >word\n", "", ""] {
            site.add(&[("shoal.conf", file)]);
        }
        site.await_named("user app", &[1, 2]);
        site.write(0, "shoal.conf", "lfu-log-factor 7");
        site.restart(0);
        site.all_say("CLUSTER STATUS", "user app, lfu-log-factor: it is held");
        site.all_say("CONFIG GET lfu-log-factor", "77");
        site.all_say("AUTH app word", "OK");
        site.write(0, "shoal.conf", "lfu-log-factor 7\n");
        site.restart(0);
        site.all_say("CONFIG GET lfu-log-factor", "\"7\"");
    }
}

//! `--nodes`, and a member of another cluster.

use super::{Local, MINUTE, await_end, files_in, signal};
use crate::harness::cluster::member_with;
use crate::harness::eventually_within;
use serde_json::Value;
use shoal_testkit::TempDir;
use std::net::TcpStream;

mod long {
    use super::*;

    #[test]
    fn members_are_killed_and_started_in_turn_without_a_loss() {
        let dir = TempDir::new().unwrap();
        let mut local = Local::start(&dir, &["--nodes", "3"]);
        assert_eq!(local.plain_reply(0, "DEBUG POPULATE 1000"), "OK");
        assert!(local.plain_reply(0, "DEBUG ADVANCE 1").contains("single node"));
        for (line, cause) in
            [("start 0", "is running"), ("kill 3", "no member 3"), ("advance 1", "single node")]
        {
            assert!(local.order(line).unwrap_err().contains(cause), "{line}");
        }
        for (member, verb) in ["kill", "kill", "stop"].into_iter().enumerate() {
            let before = local.status["nodes"][member].clone();
            local.order(&format!("{verb} {member}")).unwrap();
            assert!(local.status["nodes"][member]["pid"].is_null());
            await_end(&before["pid"]);
            local.order(&format!("start {member}")).unwrap();
            assert_eq!(local.status["nodes"][member]["url"], before["url"]);
            assert_eq!(local.plain_reply(member, "DBSIZE"), ":1000");
        }

        for line in ["kill 0", "kill 1", "kill 2", "start 0", "start 1", "start 2"] {
            local.order(line).unwrap();
            assert_eq!(TcpStream::connect(local.access(0).1).is_ok(), line.starts_with("start"));
        }
        assert_eq!(local.plain_reply(1, "INCR k"), ":1");
        signal(&local.status["nodes"][1]["pid"], "-STOP");
        assert!(local.close());
        (0..3).for_each(|member| await_end(&local.status["nodes"][member]["pid"]));
        assert_eq!(files_in(&dir), 0);
    }

    #[test]
    fn a_cluster_with_a_directory_comes_back_on_other_ports_and_outlives_no_supervisor() {
        let dir = TempDir::new().unwrap();
        let args = ["--nodes", "3", "--dir", ".", "--appendonly", "yes"];
        let mut local = Local::start(&dir, &args);
        local.plain_reply(0, "DEBUG POPULATE 1000");
        signal(&local.status["nodes"][1]["pid"], "-STOP");
        assert!(local.close());
        let local = Local::start(&dir, &args);
        assert_eq!(local.plain_reply(2, "DBSIZE"), ":1000");
        signal(&local.status["pid"], "-KILL");
        (0..3).for_each(|member| await_end(&local.status["nodes"][member]["pid"]));
    }

    #[test]
    fn an_application_is_a_member_of_a_cluster_and_hands_over_its_keys_when_it_ends() {
        let dir = TempDir::new().unwrap();
        let first = member_with(None, &["--copies", "1"]);
        let _second = member_with(Some(&first), &[]);
        let seed = first.resp_addr().to_string();
        for round in [":1", ":2"] {
            let mut local = Local::start(&dir, &["--dir", ".", "--join", &seed]);
            assert_eq!(local.access(0).0, "");
            eventually_within(MINUTE, "it serves", || {
                local.plain_reply(0, "CLUSTER INFO").contains("cluster_size:3")
                    && local.plain_reply(0, "CLUSTER STATUS").contains("left to do: nothing")
            });
            for key in 0..50 {
                assert_eq!(local.plain_reply(0, &format!("INCR {key}")), round);
            }
            assert!(local.close());
        }
    }

    #[test]
    fn a_shared_cluster_replaces_its_members_and_itself_and_leaves_no_files() {
        let dir = TempDir::new().unwrap();
        let mut holder = Local::start(&dir, &["--nodes", "3", "--shared", "run"]);
        let listed = || serde_json::from_slice::<Value>(&std::fs::read(dir.join("run/server.json")).unwrap());
        holder.plain_reply(0, "INCR k");
        signal(&holder.status["nodes"][0]["pid"], "-KILL");
        await_end(&holder.status["nodes"][0]["pid"]);
        eventually_within(MINUTE, "the member is back", || TcpStream::connect(holder.access(0).1).is_ok());
        assert_eq!(holder.plain_reply(0, "INCR k"), ":2");

        signal(&holder.status["pid"], "-KILL");
        await_end(&holder.status["pid"]);
        assert_eq!(
            Local::start(&dir, &["--nodes", "3", "--shared", "run"]).status["url"],
            holder.status["url"]
        );
        eventually_within(2 * MINUTE, "the cluster is back", || {
            listed().is_ok_and(|new| new["pid"] != holder.status["pid"])
        });
        assert_eq!(holder.plain_reply(0, "INCR k"), ":1");
        signal(&listed().unwrap()["pid"], "-TERM");
        assert!(holder.ends());
        eventually_within(MINUTE, "only the shared directory is left", || files_in(&dir) == 1);
    }
}

//! Nodes are replaced instead of restarted. A user of a new node's file reaches all nodes, and one of the old files
//! goes with them.

use super::{ADMIN, Site};
use crate::scripting::scripts::pipeline;

mod long {
    use super::*;

    #[test]
    fn users_follow_the_files_of_new_nodes_and_those_of_commands_stay() {
        let common = format!("{ADMIN}user revoked on >word\n");
        let old = format!("{common}user former on >word\nuser app on >old\n");
        let new = format!("{common}user fresh on >word ~* +@all\nuser app on >new\n");
        let mut site = Site::start(&["--aclfile", "users.acl"], &[("shoal.conf", ""), ("users.acl", &old)]);
        let commands =
            ["ACL DELUSER revoked", "ACL SETUSER saved on >word", "ACL SAVE", "ACL SETUSER typed on >word"];
        assert_eq!(pipeline(&mut site.connect(0), commands), [":1", "+OK", "+OK", "+OK"]);
        for _ in 0..3 {
            site.add(&[("shoal.conf", ""), ("users.acl", &new)]);
            let sets =
                ["AUTH fresh word".into()].into_iter().chain((0..50).map(|nth| format!("SET k{nth} v")));
            assert_eq!(pipeline(&mut site.connect(3), sets), ["+OK"; 51]);
            for login in ["fresh word", "former word", "app old"] {
                site.all_say(&format!("AUTH {login}"), "OK");
            }
            site.retire(0);
        }
        for login in ["former word", "app old", "revoked word"] {
            site.all_say(&format!("AUTH {login}"), "WRONGPASS");
        }
        site.all_say("INFO cluster", "cluster_files_disagree:0");

        // A machine of the old kind is started by mistake.
        site.add(&[("shoal.conf", ""), ("users.acl", &format!("{old}user visitor on >word\n"))]);
        site.all_say("CLUSTER STATUS", "user app, user former: the node has joined with it");
        site.all_say("AUTH former word", "WRONGPASS");
        site.all_say("AUTH visitor word", "OK");
        site.retire(3);
        site.all_say("AUTH visitor word", "WRONGPASS");
        for login in ["fresh word", "app new", "saved word", "typed word"] {
            site.all_say(&format!("AUTH {login}"), "OK");
        }
    }
}

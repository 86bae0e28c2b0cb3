//! Who may use a search index that covers all keys.

use crate::harness::node;
use crate::scripting::scripts::pipeline;

/// No pattern matches the empty prefix, so the star counts by itself: as `~*`, and as `%R~*` or `%W~*`.
#[test]
fn an_index_without_a_prefix_needs_the_star_for_reads_or_writes() {
    let server = node(&[]);
    for (rules, may_read, may_write) in [
        ("+@all %R~*", true, false),
        ("+@all %W~*", false, true),
        ("+@all %R~* %W~*", true, true),
        ("+@all %RW~*", true, true),
        ("+@all %R~* ~a*", true, false),
        ("+@all (+@search %R~*)", true, false),
        ("+@all (+get ~*)", false, false),
        ("+@all ~?*", false, false),
        ("+@all ~[^s]*", false, false),
    ] {
        let mut client = server.connect();
        let user = format!("ACL SETUSER u reset on nopass {rules}");
        assert_eq!(
            pipeline(&mut client, ["FLUSHALL", "FT.CREATE all SCHEMA a TAG", &user, "AUTH u any"]),
            ["+OK"; 4]
        );
        for (request, is_allowed) in [
            ("FT.SEARCH all *", may_read),
            ("FT.INFO all", may_read),
            ("FT.CREATE other SCHEMA a TAG", may_write),
            ("FT.ALIASADD alias all", may_write),
            ("FT.DROPINDEX all DD", may_write),
        ] {
            let reply = pipeline(&mut client, [request]).remove(0);
            let is_right = if is_allowed { !reply.starts_with('-') } else { reply.starts_with("-NOPERM") };
            assert!(is_right, "{rules}: {request}: {reply}");
        }
    }
}

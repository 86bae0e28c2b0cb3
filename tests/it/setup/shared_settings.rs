//! Clients that change shared settings at the same time: no acknowledged change may be lost.

use shoal_testkit::Server;
use shoal_testkit::resp::Client;

use crate::harness::asking::ask;
use crate::harness::cluster::Cluster;
use crate::harness::leases::LONGEST_LEASE;

const CLIENTS: usize = 6;
const ROUNDS: usize = 20;

fn cluster() -> Cluster {
    Cluster::start_with(3, &[LONGEST_LEASE])
}

/// Spreads the clients over `nodes`. Each calls `change` with its number and that of the round.
fn at_once(nodes: &[Server], change: impl Fn(&mut Client, usize, usize) + Sync) {
    std::thread::scope(|scope| {
        for (number, node) in nodes.iter().cycle().take(CLIENTS).enumerate() {
            let (mut client, change) = (node.connect(), &change);
            scope.spawn(move || (0..ROUNDS).for_each(|round| change(&mut client, number, round)));
        }
    });
}

#[test]
fn requirepass_keeps_the_rules_that_others_give_the_default_user() {
    let cluster = cluster();
    ask(&mut cluster.nodes[0].connect(), "ACL SETUSER admin on nopass +@all");
    ask(&mut cluster.nodes[0].connect(), "ACL SETUSER default resetkeys");
    at_once(&cluster.nodes, |client, number, round| {
        ask(client, "AUTH admin any");
        match number {
            0 => ask(client, &format!("CONFIG SET requirepass word{round}")),
            _ => ask(client, &format!("ACL SETUSER default ~key{number}.{round}")),
        };
    });
    for mut client in cluster.nodes.iter().map(Server::connect) {
        ask(&mut client, &format!("AUTH word{}", ROUNDS - 1));
        assert_eq!(
            ask(&mut client, "ACL GETUSER default").to_string().matches("~key").count(),
            (CLIENTS - 1) * ROUNDS
        );
    }
}

mod long {
    use super::*;

    #[test]
    fn a_user_gets_the_rules_of_all_clients() {
        let cluster = cluster();
        for (user, nodes) in [("one", &cluster.nodes[1..2]), ("all", &cluster.nodes[..])] {
            at_once(nodes, |client, number, round| {
                let former =
                    round.checked_sub(1).map_or(String::new(), |last| format!("<word{number}.{last}"));
                ask(
                    client,
                    &format!("ACL SETUSER {user} on ~key{number}.{round} >word{number}.{round} {former}"),
                );
            });
            for mut client in cluster.nodes.iter().map(Server::connect) {
                let rules = ask(&mut client, &format!("ACL GETUSER {user}")).to_string();
                assert_eq!(rules.matches("~key").count(), CLIENTS * ROUNDS, "{user}");
                for (number, round) in (0..CLIENTS).flat_map(|number| (0..ROUNDS).map(move |it| (number, it)))
                {
                    let reply = client.line(&format!("AUTH {user} word{number}.{round}")).expect("a reply");
                    assert_eq!(reply.is_error(), round < ROUNDS - 1, "only the last passwords are left");
                }
            }
        }
    }

    #[test]
    fn a_change_is_not_undone_by_the_map_of_another() {
        let cluster = cluster();
        let directives = ["hash", "set", "zset"].map(|kind| format!("{kind}-max-listpack-entries"));
        at_once(&cluster.nodes, |client, number, round| {
            let value = (1000 + round).to_string();
            let code = format!(
                "#!lua name=l{number}\nredis.register_function('f{number}', function() return {value} end)"
            );
            let (name, library) = (directives.get(number), format!("l{number}"));
            let (change, read) = match name {
                Some(name) => (["CONFIG", "SET", name, &value], vec!["CONFIG", "GET", name]),
                None => (
                    ["FUNCTION", "LOAD", "REPLACE", &code],
                    vec!["FUNCTION", "LIST", "WITHCODE", "LIBRARYNAME", &library],
                ),
            };
            let mut watcher = cluster.nodes[number % 3].connect();
            let mut is_changed = || ask(&mut watcher, &read.join(" ")).to_string().contains(&value);
            client.send(&change).expect("sent");
            let seen = Vec::from_iter((0..50).map(|_| is_changed()));
            assert!(seen.is_sorted(), "{change:?} is undone: {seen:?}");
            assert!(!client.recv().expect("a reply").is_error() && is_changed());
        });
        // All caches are one setting.
        at_once(&cluster.nodes, |client, number, round| {
            if round < 2 {
                ask(client, &format!("CACHE SET pages{number}-{round} db={}", 1 + 2 * number + round));
            }
        });
        for mut client in cluster.nodes.iter().map(Server::connect) {
            assert_eq!(
                ask(&mut client, "CONFIG GET cache").to_string().matches("pages").count(),
                2 * CLIENTS
            );
        }
    }

    #[test]
    fn a_password_changes_at_once_at_nodes_where_others_edit_the_user() {
        let cluster = cluster();
        at_once(&cluster.nodes, |client, number, round| {
            if number > 0 {
                return (0..3)
                    .for_each(|_| _ = ask(client, &format!("ACL SETUSER app ~key{number}.{round}")));
            }
            ask(client, &format!("ACL SETUSER app on resetpass >word{}", round + 1));
            for mut other in cluster.nodes.iter().map(Server::connect) {
                assert!(other.line(&format!("AUTH app word{round}")).expect("a reply").is_error());
                ask(&mut other, &format!("AUTH app word{}", round + 1));
            }
        });
    }
}

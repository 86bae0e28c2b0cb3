//! Runs the sequences of [`caches`] on one node and on three, and compares each with the servers that follow it: all
//! references, and a standby site.

use std::io;
use std::path::Path;

use shoal_testkit::resp::Client;
use shoal_testkit::{Server, Value};

use crate::blocks::Request;
use crate::caches::{self, Sequence, Side, contents};
use crate::cluster::{exchange, shown, three_nodes, transcript};
use crate::grammar::Reply;
use crate::judge::{agree, equivalent};
use crate::modules::has_command;
use crate::reference::{ALL, Reference};

/// Both sources, and their followers.
pub struct Servers {
    pub sources: caches::Servers,
    /// Those of the single node, and those of the cluster. A standby is no reference.
    followers: [Vec<(Option<Reference>, Vec<Server>)>; 2],
}

impl Servers {
    /// Starts all servers. The standby of the single node has three nodes, and that of the cluster has one.
    pub fn start(binary: &Path) -> io::Result<Servers> {
        let sources = caches::Servers::start(binary)?;
        let standbys = [three_nodes(binary)?, vec![Server::shoal(binary, &["--workers", "2"])?]];
        let mut followers = standbys.map(|standby| vec![(None, standby)]);
        for (source, all) in sources.sides().iter().zip(&mut followers) {
            // This build of Redis 8 has no modules either, and Redis 7.0 has no TTLs of fields.
            source[0].connect().line("CONFIG SET repl-modules no repl-dialect common")?;
            for reference in ALL {
                all.push((Some(*reference), vec![reference.start()?]));
            }
            for (_, follower) in all {
                follower[0]
                    .connect()
                    .line(&format!("REPLICAOF 127.0.0.1 {}", source[0].resp_addr().port()))?;
            }
        }
        Ok(Servers { sources, followers })
    }

    /// Plays a sequence at both sources. Returns the kind of the first difference, and a report.
    pub fn play(&self, mut sequence: Sequence) -> io::Result<Option<(String, String)>> {
        sequence.caches = sequence.caches.map(|line| line.replace("replicated=no", "replicated=yes"));
        for (copies, (source, followers)) in self.sources.sides().into_iter().zip(&self.followers).enumerate()
        {
            let mut side = Side::new(source, &sequence)?;
            let client = &mut source[0].connect();
            await_followers(client, copies + followers.len());
            for block in &sequence.blocks {
                side.exchange(block.node, &block.requests)?;
            }
            // Reading must change nothing, and no key may expire between the two readings.
            exchange(client, &["CACHE SET c0 sliding=no", "CACHE SET c1 sliding=no"].map(Request::of))?;
            break_locks(client)?;
            await_followers(client, copies + followers.len());
            std::thread::sleep(std::time::Duration::from_millis(3));
            let requests = inspection(client)?;
            let expected = exchange(client, &requests)?;
            let (for_references, for_standby) = (without_modules(&requests, &expected), (requests, expected));
            for (reference, follower) in followers {
                let (requests, expected) = if reference.is_some() { &for_references } else { &for_standby };
                if let Some((kind, text)) = difference(*reference, &follower[0], requests, expected)? {
                    let (caches, blocks) = (sequence.caches.join("\n"), transcript(&sequence.blocks));
                    let kind = format!("{kind} at {reference:?}, from {} nodes", 1 + 2 * copies);
                    return Ok(Some((kind, format!("{caches}\n{blocks}{text}"))));
                }
            }
        }
        Ok(None)
    }

    /// Checks that no follower has needed a second full sync, or has refused a command.
    pub fn assert_undisturbed(&self) {
        let log = |server: &Server| std::fs::read_to_string(server.dir().join("log")).unwrap_or_default();
        let has = |server: &Server, line: &str| {
            server.connect().line("INFO stats").expect("a reply").to_string().contains(&format!("{line}\\r"))
        };
        for (source, followers) in self.sources.sides().into_iter().zip(&self.followers) {
            assert!(has(source[0], &format!("sync_full:{}", followers.len())), "{}", log(source[0]));
            for (reference, follower) in followers {
                assert!(
                    has(&follower[0], "unexpected_error_replies:0"),
                    "{reference:?}: {}",
                    log(&follower[0])
                );
            }
        }
    }
}

fn await_followers(source: &mut Client, count: usize) {
    let mut have_all =
        |_| source.line(&format!("WAIT {count} 500")).expect("a reply").int() == Some(count as i64);
    assert!((0..120).any(&mut have_all), "{}", source.line("INFO replication").expect("a reply"));
}

/// Followers get no locks, so they hide a key that only its lock keeps from expiring. Every other locked key is made to last,
/// which shows that they still have it.
fn break_locks(source: &mut Client) -> io::Result<()> {
    for select in caches::SELECTS {
        source.line(select)?;
        let locks = source.line("ITEM.LOCKS")?;
        for (nth, key) in locks.items().iter().filter_map(|lock| lock.items()[0].text()).enumerate() {
            if nth % 2 == 0 {
                source.call(&[b"PERSIST", key])?;
            }
            source.call(&[b"ITEM.BREAK", key])?;
        }
    }
    Ok(())
}

/// The requests that show all that a follower gets of the `source`.
fn inspection(source: &mut Client) -> io::Result<Vec<Request>> {
    let mut all = vec![Request::of("CONFIG GET cache")];
    for request in contents(source)?.into_iter().filter(|request| request.words[0] != b"ITEM.LOCKS") {
        for group in ["g1", "g2", "{t}g1", "{t}g2"].into_iter().filter(|_| request.words[0] == b"XRANGE") {
            all.push(Request::new(
                vec!["XPENDING".into(), request.words[1].clone(), group.into()],
                Reply::Exact,
            ));
        }
        let reply = if let Reply::Near(_) = request.reply { Reply::Exact } else { request.reply };
        all.push(Request { reply, ..request });
    }
    Ok(all)
}

/// The `requests` of an inspection and their `replies`, for a follower that gets no documents and filters.
fn without_modules(requests: &[Request], replies: &[Value]) -> (Vec<Request>, Vec<Value>) {
    let (all, mut kept) = (Vec::from_iter(requests.iter().zip(replies)), Vec::new());
    for of_db in all.chunk_by(|_, (next, _)| next.words[0] != b"SELECT") {
        let is_left_out = |key: Option<&[u8]>| {
            of_db.iter().any(|(read, _)| has_command(&read.words[0]) && key == Some(&read.words[1]))
        };
        for &(request, reply) in of_db {
            let others = reply.items().iter().filter(|key| !is_left_out(key.text()));
            match &*request.words[0] {
                b"KEYS" => kept.push((request.clone(), Value::Array(others.cloned().collect()))),
                name if name != b"SELECT" && is_left_out(request.words.get(1).map(Vec::as_slice)) => {}
                _ => kept.push((request.clone(), reply.clone())),
            }
        }
    }
    kept.into_iter().unzip()
}

fn difference(
    reference: Option<Reference>,
    follower: &Server,
    requests: &[Request],
    expected: &[Value],
) -> io::Result<Option<(String, String)>> {
    let found = exchange(&mut follower.connect(), requests)?;
    // Entries that were given back are left to this consumer at a reference.
    let has_released = found.iter().any(|reply| reply.to_string().contains("released"));
    Ok(requests.iter().zip(expected).zip(found).find_map(
        |((Request { words, reply: how, .. }, expected), found)| {
            let is_right = match (reference, &*words[0]) {
                (None, _) => equivalent(*how, expected, &found),
                (_, b"TAG.KEYS" | b"TAG.GET" | b"CONFIG") | (Some(Reference::Redis7), b"HPEXPIRETIME") => {
                    true
                }
                (_, b"XPENDING" | b"XINFO") if has_released => true,
                (Some(reference), _) => agree(reference, words, *how, &found, expected),
            };
            let [expected, found] = [expected, &found].map(Value::to_string);
            let text =
                format!("  to: {}\n  source:   {expected:.500}\n  follower: {found:.500}\n", shown(words));
            (!is_right).then(|| (shown(&words[..1]), text))
        },
    ))
}

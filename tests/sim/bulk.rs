//! Clients that use several keys in one command. What must hold:
//!
//! - Clients append unique elements to *journals*, and read these with GET and MGET. That history is strictly serializable, and keeps
//!   the order of each pipeline (`tests/it/histories/checker.rs`). Some transactions also read, and lock all partitions by a DBSIZE.
//! - Other clients set, delete and flush all *twins* together. Whoever reads, counts or lists them finds all or none, with one value.
//!
//! Neither holds if all in-sync copies of a partition were lost.

use crate::histories::checker::{self, Element, End, Key, Operation, Outcome, Step};
use crate::lists::{decode, name, new_element};
use crate::sessions::{self, Session};
use crate::sockets::Said;
use crate::world::World;
use shoal_testkit::Value;

/// How many journals are in use at a time, and after how many elements the oldest gives way: reads stay short.
const JOURNALS: usize = 6;
const ELEMENTS_PER_JOURNAL: usize = 30;
const TWINS: usize = 5;
/// The longest pauses between two rounds of a reader and of a writer, in ms. Some reads are to find their keys unchanged.
const READ_PAUSE_MS: u64 = 25;
const WRITE_PAUSE_MS: u64 = 80;

pub fn begin(w: &mut World) {
    for round in [append, append, read, read, read, change_twins, change_twins, look_at_twins] {
        sessions::go_on(w, READ_PAUSE_MS, round);
    }
}

fn any_journal(w: &mut World) -> Key {
    w.lists.elements as usize / ELEMENTS_PER_JOURNAL + w.rng.usize(..JOURNALS)
}

fn any_append(w: &mut World) -> Step {
    Step::Append { list: any_journal(w), element: new_element(w), len: None }
}

fn any_reads(w: &mut World, count: usize) -> Vec<Step> {
    (0..count).map(|_| Step::Read { list: any_journal(w), seen: None }).collect()
}

/// Appends in a pipeline or a transaction. A single read follows at once, at another node: that shows when the append took effect.
fn append(w: &mut World, session: Session) {
    let steps = Vec::from_iter((0..w.rng.usize(1..4)).map(|_| any_append(w)));
    let requests = match w.rng.u32(..5) {
        0 => vec![[steps, any_reads(w, 3)].concat()],
        1 | 2 => vec![steps],
        _ => steps.into_iter().map(|step| vec![step]).collect(),
    };
    perform(w, session, requests, |w| {
        let Some(session) = sessions::connect(w) else { return sessions::go_on(w, WRITE_PAUSE_MS, append) };
        let steps = any_reads(w, 1);
        perform(w, session, vec![steps], |w| sessions::go_on(w, WRITE_PAUSE_MS, append));
    });
}

/// Reads several journals at once or one by one, now and then with further requests in its pipeline.
fn read(w: &mut World, session: Session) {
    let count = w.rng.usize(2..5);
    let mut requests = if w.chance(60) {
        vec![any_reads(w, count)]
    } else {
        (0..2 * count).map(|_| any_reads(w, 1)).collect()
    };
    while w.chance(30) {
        let count = w.rng.usize(..3);
        requests.push(if count == 0 { vec![any_append(w)] } else { any_reads(w, count) });
    }
    perform(w, session, requests, |w| sessions::go_on(w, READ_PAUSE_MS, read));
}

/// The commands for `steps`, whose appends come first.
fn lines_of(w: &World, steps: &[Step]) -> Vec<String> {
    let word = |step: &Step| match step {
        Step::Append { list, element, .. } => format!("APPEND {} {element},", name(w, "journal", *list)),
        _ => name(w, "journal", step.list().expect("it reads a journal")),
    };
    let words = Vec::from_iter(steps.iter().map(word));
    match steps {
        [Step::Read { .. }] => vec![format!("GET {}", words[0])],
        [Step::Read { .. }, ..] => vec![format!("MGET {}", words.join(" "))],
        [_] => words,
        [.., Step::Read { .. }] => {
            let line = |word: String| if word.starts_with("APPEND") { word } else { format!("GET {word}") };
            ["MULTI".into(), "DBSIZE".into()]
                .into_iter()
                .chain(words.into_iter().map(line))
                .chain(["EXEC".into()])
                .collect()
        }
        _ => [vec!["MULTI".into()], words, vec!["EXEC".into()]].concat(),
    }
}

fn elements(journal: &Value) -> Vec<Element> {
    let text = String::from_utf8_lossy(journal.text().unwrap_or_default());
    text.split_terminator(',').map(|number| number.parse().expect("an element")).collect()
}

/// Sends `requests` in one pipeline, and adds them to the history.
fn perform(w: &mut World, session: Session, requests: Vec<Vec<Step>>, then: fn(&mut World)) {
    let lines = Vec::from_iter(requests.iter().map(|steps| lines_of(w, steps)));
    sessions::send(w, session, lines.concat(), move |w, (_, replies)| {
        let (history, mut all) = (&mut w.lists.history, replies.all.into_iter());
        let first = history.len();
        for (mut steps, lines) in requests.into_iter().zip(lines) {
            let outcome = match all.nth(lines.len() - 1).expect("each command has an outcome") {
                Said::Reply(reply) => {
                    let reply = decode(&reply);
                    let values = if steps.len() > 1 { reply.items() } else { std::slice::from_ref(&reply) };
                    let values = &values[usize::from(lines.iter().any(|line| line == "DBSIZE"))..];
                    assert!(!reply.is_error() && values.len() == steps.len(), "{lines:?}: {reply}");
                    for (step, value) in steps.iter_mut().zip(values) {
                        if let Step::Read { seen, .. } = step {
                            *seen = Some(elements(value));
                        }
                    }
                    Outcome::Done
                }
                Said::Nobody => Outcome::Refused,
                Said::Unknown => Outcome::Unknown,
            };
            let follows = (first..history.len()).collect();
            let (sent_us, answered_us) = (replies.sent / 1000, w.now / 1000);
            history.push(Operation { note: lines.join(", "), steps, follows, sent_us, answered_us, outcome });
        }
        then(w);
    });
}

/// The names of the twins, each followed by `suffix`.
fn twins(w: &World, suffix: &str) -> String {
    Vec::from_iter((0..TWINS).map(|nth| name(w, "twin", nth) + suffix)).join(" ")
}

fn change_twins(w: &mut World, session: Session) {
    let value = format!(" {}", w.rng.u32(..));
    let line = match w.rng.u32(..10) {
        0 => "FLUSHDB".into(),
        1 => format!("DEL {}", twins(w, "")),
        2 => format!("UNLINK {}", twins(w, "")),
        3 => {
            let sets = (0..TWINS).map(|nth| format!("SET {}{value}; ", name(w, "twin", nth)));
            format!("WATCH {}; MULTI; {}EXEC", twins(w, ""), String::from_iter(sets))
        }
        _ => format!("MSET {}", twins(w, &value)),
    };
    use_twins(w, session, line, |w| sessions::go_on(w, 2 * WRITE_PAUSE_MS, change_twins));
}

fn look_at_twins(w: &mut World, session: Session) {
    let line = match w.rng.u32(..6) {
        0 => "DBSIZE".into(),
        1 => "KEYS *".into(),
        2 => format!("EXISTS {}", twins(w, "")),
        3 => format!("TOUCH {}", twins(w, "")),
        _ => format!("MGET {}", twins(w, "")),
    };
    use_twins(w, session, line, |w| sessions::go_on(w, READ_PAUSE_MS, look_at_twins));
}

/// Sends the commands of `line` in the database that has only the twins, and checks the last reply.
fn use_twins(w: &mut World, session: Session, line: String, then: fn(&mut World)) {
    let lines = ["SELECT 1"].into_iter().chain(line.split("; ")).map(String::from).collect();
    sessions::send(w, session, lines, move |w, (_, replies)| {
        if let Some(Said::Reply(reply)) = replies.all.last() {
            let reply = decode(reply);
            let count = reply.int().map_or(reply.items().len(), |count| count as usize);
            let is_mixed = line.starts_with("MGET") && reply.items().iter().any(|it| *it != reply.items()[0]);
            if reply.is_error() || is_mixed || ![0, TWINS].contains(&count) {
                w.lists.torn.push(format!("{line} at {} ns: {reply}", w.now));
            }
        }
        then(w);
    });
}

/// Checks the history against the journals, and what was seen of the twins.
pub fn end(w: &mut World) {
    sessions::await_all(w);
    let session = sessions::connect(w).expect("the cluster has settled");
    use_twins(w, session.clone(), format!("MGET {}", twins(w, "")), |_| {});
    sessions::await_all(w);
    let journals = 0..w.lists.elements as usize / ELEMENTS_PER_JOURNAL + JOURNALS;
    let lines = journals.map(|journal| format!("GET {}", name(w, "journal", journal))).collect();
    sessions::send(w, sessions::connect_to(w, session.node()), lines, |w, (_, replies)| {
        let contents = replies.all.iter().map(|said| match said {
            Said::Reply(reply) => elements(&decode(reply)),
            other => panic!("not all is served: {other:?}"),
        });
        let end = End { lists: contents.enumerate().collect(), ..End::default() };
        if !w.checks.excused.contains(&true) {
            assert_eq!(w.lists.torn.first(), None, "some twins differ from the others");
            let found = checker::check(&w.lists.history, &end);
            assert!(found.is_empty(), "the history has anomalies: {:?}", &found[..found.len().min(3)]);
        }
    });
    sessions::await_all(w);
}

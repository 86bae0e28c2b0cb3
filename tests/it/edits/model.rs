//! Random edits, commands and restarts, against a model of which value wins. `SHOAL_EDITS_SEEDS` says how many seeds to try.

use super::Site;
use crate::scripts::pipeline;

/// A shared setting. In its texts, `{}` stands for one of the values.
struct Knob {
    line: &'static str,
    command: &'static str,
    question: &'static str,
    answer: &'static str,
    values: [&'static str; 2],
}

const KNOBS: [Knob; 5] = [
    Knob {
        line: "maxmemory-policy {}",
        command: "CONFIG SET maxmemory-policy {}",
        question: "CONFIG GET maxmemory-policy",
        answer: "{}",
        values: ["allkeys-adaptive", "volatile-ttl"],
    },
    Knob {
        line: "sharded yes {} no",
        command: "CONFIG SET sharded 'yes {} no'",
        question: "CONFIG GET sharded",
        answer: "{} no",
        values: ["1", "2"],
    },
    Knob {
        line: "cache c maxmemory={}",
        command: "CACHE SET c maxmemory={}",
        question: "CONFIG GET cache",
        answer: "maxmemory={}",
        values: ["10mb", "50mb"],
    },
    Knob {
        line: "cache c stale={}",
        command: "CACHE SET c stale={}",
        question: "CONFIG GET cache",
        answer: "stale={}",
        values: ["1s", "2m"],
    },
    Knob {
        line: "user u on ~{}",
        command: "ACL SETUSER u reset on ~{}",
        question: "ACL LIST",
        answer: "~{}",
        values: ["one", "two"],
    },
];

/// The value of each knob; `None` for its default.
type Values = [Option<&'static str>; KNOBS.len()];

fn file(values: &Values, rng: &mut fastrand::Rng) -> String {
    let lines = KNOBS.iter().zip(values).filter_map(|(knob, value)| Some(knob.line.replace("{}", (*value)?)));
    // Order, comments and line ends are no edits.
    let mut lines = Vec::from_iter(lines.chain([format!("# {}", rng.u32(..))]));
    rng.shuffle(&mut lines);
    format!("cache c db=1\n{}", lines.join(if rng.bool() { "\n" } else { "\r\n" }))
}

fn run(seed: u64) {
    let mut rng = fastrand::Rng::with_seed(seed);
    let (mut files, mut cluster) = ([Values::default(); 3], Values::default());
    let flags: &[&str] = if seed % 2 == 1 { &["--appendonly", "yes"] } else { &["--save", "3600 1"] };
    let mut site = Site::start(flags, &[("shoal.conf", &file(&cluster, &mut rng))]);
    let keys = Vec::from_iter((0..100).map(|nth| format!("k{nth}")));
    let sets = ["SELECT 1".into()].into_iter().chain(keys.iter().map(|key| format!("SET {key} v")));
    assert_eq!(pipeline(&mut site.connect(0), sets), ["+OK"; 101]);
    for step in 0..4 {
        let at = rng.usize(..3);
        for (nth, knob) in KNOBS.iter().enumerate() {
            if let Some(value) = knob.values.get(rng.usize(..6)) {
                site.await_that(|| site.ask(at, &knob.command.replace("{}", value)), |seen| seen == "+OK");
                cluster[nth] = Some(value);
            }
            let edited = knob.values.get(rng.usize(..3)).copied();
            if std::mem::replace(&mut files[at][nth], edited) != edited {
                cluster[nth] = edited;
            }
        }
        println!("seed {seed}, step {step}: node {at} of {files:?} gives {cluster:?}");
        (0..3).for_each(|at| site.write(at, "shoal.conf", &file(&files[at], &mut rng)));
        if step % 2 == 0 {
            site.restart(at);
        } else {
            site.await_health(at, "safe");
            site.await_that(|| site.ask(at, "SAVE"), |seen| seen == "+OK");
            site.crash();
        }
        for (at, (knob, wanted)) in
            (0..3).flat_map(|at| KNOBS.iter().zip(cluster).map(move |pair| (at, pair)))
        {
            let found = |seen: &str| {
                knob.values.into_iter().find(|value| seen.contains(&knob.answer.replace("{}", value)))
            };
            site.await_that(|| site.ask(at, knob.question), |seen| found(seen) == wanted);
        }
        site.await_that(|| site.ask(at, "CLUSTER STATUS"), |seen| !seen.contains("not in effect"));
        let exists = ["SELECT 1", &format!("EXISTS {}", keys.join(" "))];
        site.await_that(|| pipeline(&mut site.connect(at), exists).remove(1), |seen| seen == ":100");
    }
}

#[test]
fn the_last_edit_or_command_wins_and_no_key_is_lost() {
    (1..=std::env::var("SHOAL_EDITS_SEEDS").map_or(1, |seeds| seeds.parse().expect("a number")))
        .for_each(run);
}

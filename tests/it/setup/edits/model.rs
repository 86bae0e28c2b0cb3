//! Random edits, commands, broken files, restarts and new nodes, against a model of which value wins.
//! `SHOAL_EDITS_SEEDS` says how many seeds to try.

use super::Site;
use crate::scripting::scripts::pipeline;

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

/// The knob that is a user. Only that follows the files of new nodes.
const USER: usize = 4;

/// A site, and what it should have. Between two steps, all files have lines for the same knobs.
struct Model {
    site: Site,
    rng: fastrand::Rng,
    files: [Values; 3],
    cluster: Values,
}

fn file(values: &Values, rng: &mut fastrand::Rng) -> String {
    let lines = KNOBS.iter().zip(values).filter_map(|(knob, value)| Some(knob.line.replace("{}", (*value)?)));
    // Order, comments and line ends are no edits.
    let mut lines = Vec::from_iter(lines.chain([format!("# {}", rng.u32(..))]));
    rng.shuffle(&mut lines);
    // A change in a last line without an end would wait for the other nodes.
    lines.push(String::new());
    format!("cache c db=1\n{}", lines.join(if rng.bool() { "\n" } else { "\r\n" }))
}

fn keys() -> impl Iterator<Item = String> {
    (0..100).map(|nth| format!("k{nth}"))
}

impl Model {
    fn start(seed: u64) -> Model {
        let mut rng = fastrand::Rng::with_seed(seed);
        let cluster = KNOBS.map(|knob| rng.choice(knob.values));
        let flags: &[&str] = if seed % 2 == 1 { &["--appendonly", "yes"] } else { &["--save", "3600 1"] };
        let site = Site::start(flags, &[("shoal.conf", &file(&cluster, &mut rng))]);
        let sets = ["SELECT 1".into()].into_iter().chain(keys().map(|key| format!("SET {key} v")));
        assert_eq!(pipeline(&mut site.connect(0), sets), ["+OK"; 101]);
        Model { site, rng, files: [cluster; 3], cluster }
    }

    fn send_commands(&mut self) {
        let (site, at) = (&self.site, self.rng.usize(..3));
        for (nth, knob) in KNOBS.iter().enumerate() {
            if let Some(value) = knob.values.get(self.rng.usize(..6)) {
                site.await_that(
                    || site.reply_or_error(at, &knob.command.replace("{}", value)),
                    |seen| seen == "+OK",
                );
                self.cluster[nth] = Some(value);
            }
        }
    }

    /// One file gets other values, which count at once.
    fn change_values(&mut self) {
        let at = self.rng.usize(..3);
        let edited = std::array::from_fn(|nth| self.files[at][nth].and(self.rng.choice(KNOBS[nth].values)));
        self.edit(at, edited);
    }

    /// All files lose or gain some lines, in turn. A new line counts with the first node, and a removal with the last.
    fn add_and_remove_lines(&mut self) {
        let toggles = KNOBS.map(|knob| self.rng.choice(knob.values).filter(|_| self.rng.bool()));
        let first = self.rng.usize(..3);
        for at in (first..first + 3).map(|at| at % 3) {
            let mut edited = std::array::from_fn(|nth| self.files[at][nth].xor(toggles[nth]));
            // Edits of one cache wait for each other.
            if toggles[2].is_some() {
                edited[3] = self.files[at][3];
            }
            self.edit(at, edited);
        }
    }

    /// One file loses its end for a while.
    fn break_and_repair(&mut self) {
        let at = self.rng.usize(..3);
        let whole = file(&self.files[at], &mut self.rng);
        let broken: String = match self.rng.usize(..3) {
            0 => String::new(),
            1 => "include not-mounted/*.conf\n".into(),
            _ => whole.split_inclusive('\n').take(self.rng.usize(1..4)).collect(),
        };
        self.start_with(at, &broken);
        self.send_commands();
        self.start_with(at, &whole);
    }

    /// All nodes make way for new ones, which have other rules for the user, or none.
    fn replace_nodes(&mut self) {
        let mut new = self.files[0];
        let is_filed = new[USER].is_some();
        let unused = KNOBS[USER]
            .values
            .into_iter()
            .find(|value| self.files.iter().all(|old| old[USER] != Some(value)));
        new[USER] = unused.filter(|_| is_filed && self.rng.bool());
        for _ in 0..3 {
            self.site.add(&[("shoal.conf", &file(&new, &mut self.rng))]);
            self.compare();
            self.site.retire(0);
        }
        self.files = [new; 3];
        if is_filed {
            self.cluster[USER] = new[USER];
        }
        self.compare();
    }

    fn edit(&mut self, at: usize, edited: Values) {
        let before = std::mem::replace(&mut self.files[at], edited);
        for nth in (0..KNOBS.len()).filter(|nth| before[*nth] != edited[*nth]) {
            if edited[nth].is_some() || self.files.iter().all(|file| file[nth].is_none()) {
                self.cluster[nth] = edited[nth];
            }
        }
        let text = file(&edited, &mut self.rng);
        self.start_with(at, &text);
    }

    fn start_with(&mut self, at: usize, text: &str) {
        let (site, crashes) = (&mut self.site, self.rng.usize(..3) == 0);
        println!("node {at} gets {text:?}; all crash: {crashes}");
        site.write(at, "shoal.conf", text);
        if crashes {
            site.await_health(at, "safe");
            site.await_that(|| site.reply_or_error(at, "SAVE"), |seen| seen == "+OK");
            site.crash();
        } else {
            site.restart(at);
        }
        self.compare();
    }

    fn compare(&self) {
        println!("{:?} give {:?}", self.files, self.cluster);
        let site = &self.site;
        for at in 0..site.seats.len() {
            for (knob, wanted) in KNOBS.iter().zip(self.cluster) {
                let found = |seen: &str| {
                    knob.values.into_iter().find(|value| seen.contains(&knob.answer.replace("{}", value)))
                };
                site.await_that(|| site.reply_or_error(at, knob.question), |seen| found(seen) == wanted);
            }
        }
        let exists = ["SELECT 1", &format!("EXISTS {}", Vec::from_iter(keys()).join(" "))];
        site.await_that(|| pipeline(&mut site.connect(0), exists).remove(1), |seen| seen == ":100");
    }
}

fn run(seed: u64) {
    println!("seed {seed}");
    let mut model = Model::start(seed);
    let mut steps = [
        Model::change_values,
        Model::add_and_remove_lines,
        Model::add_and_remove_lines,
        Model::break_and_repair,
        Model::replace_nodes,
    ];
    model.rng.shuffle(&mut steps);
    for step in steps {
        model.send_commands();
        step(&mut model);
        model.site.await_that(
            || model.site.reply_or_error(0, "CLUSTER STATUS"),
            |seen| !seen.contains("not in effect"),
        );
    }
}

mod long {
    use super::*;

    #[test]
    fn the_last_edit_or_command_wins_and_no_key_is_lost() {
        (1..=std::env::var("SHOAL_EDITS_SEEDS").map_or(1, |seeds| seeds.parse().expect("a number")))
            .for_each(run);
    }
}

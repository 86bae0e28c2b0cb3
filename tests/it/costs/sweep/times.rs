//! A benchmark: the CPU time of each example and scene at a node, a cluster and a gateway, over that of Valkey. Unlike the counts, it
//! also shows a walk through a value that allocates nothing.

use super::contender::Contender;
use super::example::{self, Protocol};
use super::{QUICK_TYPES, scene};

/// The name of each column, and the ratio under which its median should be.
const COLUMNS: [(&str, f64); 4] = [("node", 1.0), ("cluster", 1.5), ("gateway", 1.5), ("together", 1.5)];
/// Nine rows in ten should be under this ratio.
const MOST_ROWS_TARGET: f64 = 3.0;

/// Shoal for each column, and what it is compared with: Valkey for the first, and Valkey with a replica for the others.
struct Field {
    columns: [Contender; COLUMNS.len()],
    peers: [Contender; 2],
    failures: Vec<String>,
}

struct Row {
    title: String,
    ratios: [f64; COLUMNS.len()],
    pair_ns: u64,
}

#[test]
#[ignore = "it measures time: make bench-sweep"]
fn every_family_of_commands_is_timed_beside_valkey() {
    let cluster = Contender::cluster();
    let peers = [Contender::valkey(&cluster), Contender::valkey_pair(&cluster)];
    let columns = [Contender::node(&cluster), cluster, Contender::gateway(false), Contender::gateway(true)];
    let (mut field, mut rows) = (Field { columns, peers, failures: Vec::new() }, Vec::new());
    for example in example::matching(QUICK_TYPES).iter().filter(|it| it.protocol() == Protocol::Resp) {
        let mut turns = example.turns();
        turns.push(Vec::new());
        turns.dedup();
        for large in turns {
            rows.extend(field.measure(example.title(&large), |it| it.time_example(example, &large)));
        }
    }
    for scene in scene::chosen() {
        rows.extend(field.measure(scene.title.clone(), |it| it.time_scene(&scene)));
    }
    assert!(!rows.is_empty(), "nothing that Valkey has matches SHOAL_SWEEP_ONLY");
    print(rows);
    assert_eq!(field.failures, [""; 0]);
}

impl Field {
    /// `None` if Valkey lacks the command, or Shoal fails.
    fn measure(
        &mut self,
        title: String,
        time: impl Fn(&mut Contender) -> Result<u64, String>,
    ) -> Option<Row> {
        let (alone_ns, pair_ns) = (time(&mut self.peers[0]).ok()?, time(&mut self.peers[1]).ok()?);
        let mut ratios = [0.0; _];
        for (at, column) in self.columns.iter_mut().enumerate() {
            let ns = time(column)
                .map_err(|why| self.failures.push(format!("{title}, {}: {why}", COLUMNS[at].0)))
                .ok()?;
            ratios[at] = ns as f64 / if at == 0 { alone_ns } else { pair_ns } as f64;
        }
        Some(Row { title, ratios, pair_ns })
    }
}

fn print(mut rows: Vec<Row>) {
    let line = |cells: [String; COLUMNS.len()], rest: &str| {
        println!("{}  {rest}", String::from_iter(cells.map(|cell| format!("{cell:>9}"))));
    };
    let quantile = |rows: &[Row], at: usize, percent: usize| {
        let mut ratios = Vec::from_iter(rows.iter().map(|row| row.ratios[at]));
        ratios.sort_by(f64::total_cmp);
        format!("{:.2}", ratios[(ratios.len() - 1) * percent / 100])
    };
    line(COLUMNS.map(|(name, _)| name.into()), &format!("{} rows; large keys are in capitals", rows.len()));
    line(std::array::from_fn(|at| quantile(&rows, at, 50)), "the median");
    line(COLUMNS.map(|(_, target)| format!("{target:.2}")), "its target");
    let most = format!("nine rows in ten are under this; the target is {MOST_ROWS_TARGET}\n");
    line(std::array::from_fn(|at| quantile(&rows, at, 90)), &most);
    let worst = |row: &Row| row.ratios.into_iter().fold(0.0, f64::max);
    rows.sort_by(|one, other| worst(other).total_cmp(&worst(one)));
    for Row { title, ratios, pair_ns } in rows {
        line(
            ratios.map(|ratio| format!("{ratio:.1}")),
            &format!("{title} (the pair: {} us)", pair_ns / 1000),
        );
    }
}

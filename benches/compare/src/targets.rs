//! The headline figures: where Shoal stands against Redis 8 and Valkey, beside its targets.

use crate::forwarded::judged;
use crate::{
    Failure, Options, bullmq, chart, clusters, documents, idle, misses, one_node, peers, proxy, queues,
    resident, scraping,
};

/// A ratio; lower is better.
pub struct Row {
    /// What is compared.
    pub name: String,
    /// The ratio.
    pub figure: f64,
    /// The highest ratio that meets the target.
    pub bound: Option<f64>,
    /// The figures behind the ratio.
    pub detail: String,
}

impl Row {
    /// Whether the row meets its target, if it has one.
    pub fn is_within_bound(&self) -> bool {
        self.bound.is_none_or(|bound| self.figure <= bound)
    }
}

/// Measures those of some rows that the options select.
type Group = fn(&Options) -> Result<Vec<Row>, Failure>;

const GROUPS: &[Group] = &[
    resident::rows,
    one_node::rows,
    clusters::rows,
    peers::rows,
    idle::rows,
    bullmq::rows,
    queues::rows,
    misses::rows,
    proxy::rows,
    scraping::rows,
    documents::rows,
];

/// Measures and prints the results; returns whether all bounds were met.
pub fn report(options: &Options) -> Result<bool, Failure> {
    let mut rows = Vec::new();
    println!("\nThe targets, as ratios: lower is better\n");
    println!("| {:<64} | ratio             | from |", "");
    println!("|{:-<66}|:------------------|:-----|", "");
    for group in GROUPS {
        for row in group(options)? {
            println!("| {:<64} | {:<17} | {} |", row.name, judged(row.figure, row.bound, "").0, row.detail);
            rows.push(row);
        }
    }
    chart::save("targets", "Shoal and its targets, as ratios", &rows, options)?;
    Ok(rows.iter().all(Row::is_within_bound))
}

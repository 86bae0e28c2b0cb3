//! The CPU time of three nodes without requests.

use std::time::{Duration, Instant};

use crate::nodes::Cluster;
use crate::targets::Row;
use crate::{Failure, Options, contender};

const NAME: &str = "three idle nodes : 15 ms/s";
const TARGET_MS_PER_S: f64 = 15.0;

/// Measures its row, if that is selected.
pub fn rows(options: &Options) -> Result<Vec<Row>, Failure> {
    if !options.names(NAME) {
        return Ok(Vec::new());
    }
    contender::pin(None);
    let cluster = Cluster::start(3, 2, &contender::all_cores(), options)?;
    let (before, began) = (cluster.cpu_ns()?, Instant::now());
    std::thread::sleep(Duration::from_secs(if options.quick { 2 } else { 10 }));
    let ms_per_s = cluster.cpu_ns()?.saturating_sub(before) as f64 / 1e6 / began.elapsed().as_secs_f64();
    let detail = format!("{ms_per_s:.1} ms/s with the default leases");
    Ok(vec![Row { name: NAME.into(), figure: ms_per_s / TARGET_MS_PER_S, bound: Some(1.0), detail }])
}

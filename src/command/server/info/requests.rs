//! The section `requests` of INFO: how long this node's clients have waited, and how many of their writes were refused.

use super::line;
use crate::engine::table::command::Cx;
use crate::state::stats::requests::{BOUNDS_US, RequestTotals, Service};
use std::io::Write;

pub(super) fn requests(cx: &mut Cx, text: &mut Vec<u8>) {
    let stats = &cx.state.stats;
    for service in Service::ALL {
        let RequestTotals { sum_us, counts } = stats.requests(service);
        let _ =
            write!(text, "requests_{}:count={},usec={sum_us}", service.name(), counts.iter().sum::<u64>());
        let mut within = 0;
        for (bound_us, count) in BOUNDS_US.iter().zip(counts) {
            within += count;
            let _ = write!(text, ",le_{bound_us}={within}");
        }
        text.extend_from_slice(b"\r\n");
    }
    line(text, "refused_writes", stats.sum(|worker| &worker.refused_writes));
    line(text, "partition_lock_waits", cx.state.keyspace.queue.waits());
    line(text, "partition_lock_retries", cx.state.keyspace.queue.retries());
}

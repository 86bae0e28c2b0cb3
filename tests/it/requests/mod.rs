//! Requests, pipelines and transactions that span nodes or workers.

mod batches;
mod bulk;
pub mod contention;
pub mod distributed;
mod large_values;
mod many_workers;
mod one_time;
mod pipeline_order;
mod pipeline_races;
mod pipelines;
mod transactions;

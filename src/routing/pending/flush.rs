//! Runs memcached's `flush_all` as a distributed transaction, so that all nodes lose their items at one instant.

use super::PendingRequest;
use crate::broadcast::pause::are_all_upgraded;
use crate::engine::place::distributed::Distributed;
use crate::engine::{memcache, table};
use crate::transaction::coordinator::Outcome;
use shoal_protocol::resp::OwnedArgs;

impl PendingRequest<'_> {
    /// The reply to a flush without a delay; `None` if each node has to be sent its part, as one of 0.4.0 knows no such transaction.
    pub(super) async fn flush(&mut self) -> Option<Vec<u8>> {
        match are_all_upgraded(self.worker).await {
            Ok(true) => {}
            Ok(false) => return None,
            Err(_) => return Some(self.refuse_unserved(&[])),
        }
        let (row, part) = (table::of_flush(), &self.request.parts[0]);
        let raw = &part.requests[0].as_args()[0];
        let args = OwnedArgs::from_iter([row.command.name.as_bytes(), raw]);
        let flush = Distributed { shown: 1, ..Distributed::single(row, args.as_args()) };
        let mut coordinator = self.coordinator();
        coordinator.is_counted = false;
        Some(match coordinator.run(&flush, false).await {
            Outcome::Answered(error) if error.starts_with(b"-") => {
                memcache::refusal(raw, &error).unwrap_or_else(|| self.fail(part, &error))
            }
            Outcome::Answered(reply) => {
                memcache::answer_in(reply, &mut self.client.report).unwrap_or_else(|| self.undecided())
            }
            Outcome::Unserved(partitions) => self.refuse_unserved(&Vec::from_iter(partitions.iter())),
            Outcome::Unknown | Outcome::Waits { .. } => self.undecided(),
        })
    }
}

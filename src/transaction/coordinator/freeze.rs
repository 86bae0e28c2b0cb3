//! Stops all clients of the cluster for a moment: for the cut of a snapshot, or a change of databases.

use super::{Coordinator, UNSERVED_TIMEOUT_NS};
use crate::engine::client::Waiting;
use crate::engine::table;
use crate::state::keyspace::partition::PartitionSet;
use crate::state::keyspace::resharding::{SCRIPT_IS_RUNNING, UNSERVED};
use crate::state::transaction::{Expect, Work};
use crate::transaction::RETRY_DELAY;
use crate::transaction::attempt::{Abort, Attempt, Request};
use shoal_protocol::resp::{OwnedArgs, Proto};
use std::rc::Rc;
use std::time::Duration;

impl Coordinator<'_> {
    /// Locks all partitions of all nodes, with their replicas up to date, if the databases `dbs` are empty then. They
    /// stay locked until the result is dropped. The inner error is a database that has keys.
    pub(crate) async fn freeze_empty(
        &mut self,
        dbs: &[usize],
    ) -> Result<Result<impl Sized + use<>, usize>, String> {
        let began_ns = self.origin.net.worker().state.cluster.now_ns();
        loop {
            let mut attempt = Attempt::new(Rc::clone(&self.origin));
            let frozen = async {
                for (node, share) in attempt.plan_whole(PartitionSet::ALL).await? {
                    // A check without keys waits until the replicas are up to date.
                    for partition in share.iter() {
                        attempt.queue(node, Work::Check(partition, Vec::new()));
                    }
                }
                attempt.flush(|_| true).await?;
                for db in dbs.iter().copied() {
                    // Keys that only upstream servers have are in no partition yet, and DBSIZE would count them.
                    let (words, if_empty): (&[&str], &[u8]) = if self.origin.net.worker().state.is_warming(db)
                    {
                        (&["SCAN", "0", "COUNT", "1", "KEEPSTALE", "LOCAL"], b"*2\r\n$1\r\n0\r\n*0\r\n")
                    } else {
                        (&["DBSIZE"], b":0\r\n")
                    };
                    let args = OwnedArgs::from_iter(words.iter().map(|word| word.as_bytes()));
                    let args = args.as_args();
                    let request = Request {
                        row: table::find(args).expect("a command"),
                        args,
                        db,
                        proto: Proto::Resp2,
                        expect: Expect::Reply,
                        in_script: false,
                        needs_memory: false,
                        waiting: Waiting::Denied,
                    };
                    let pending = attempt.submit(request).await?;
                    if attempt.wait_for(pending).await?.bytes != if_empty {
                        return Ok(Err(db));
                    }
                }
                Ok(Ok(()))
            };
            match frozen.await {
                Ok(result) => return Ok(result.map(|()| attempt)),
                Err(Abort::Conflict) => self.origin.net.sleep(Duration::ZERO).await,
                // Like any request, this waits for a failover, a move or a lease.
                Err(Abort::Unserved | Abort::Paused)
                    if self.origin.net.worker().state.cluster.now_ns() - began_ns < UNSERVED_TIMEOUT_NS =>
                {
                    drop(attempt);
                    self.origin.net.sleep(RETRY_DELAY).await;
                }
                Err(Abort::Slow) => return Err(SCRIPT_IS_RUNNING.to_string()),
                Err(_) => return Err(UNSERVED.to_string()),
            }
        }
    }
}

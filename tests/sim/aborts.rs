//! The attempts of a transaction leave no work behind for a node that cannot take part, such as one that waits for a missing member's files.

use crate::sessions::{self, Workload};
use crate::sockets::Said;
use crate::world::Setting;
use crate::{checks, lists};
use shoal::internals::state::transaction::Ask;

/// A node that refuses the steps and the ends of transactions, and how many of each it has got.
pub struct Declining {
    at: usize,
    steps: usize,
    ends: usize,
}

impl Declining {
    /// Whether node `at` refuses `ask`.
    pub fn takes(&mut self, at: usize, ask: &Ask) -> bool {
        match ask {
            Ask::Step(_) if at == self.at => self.steps += 1,
            Ask::Finish { .. } | Ask::Release { .. } if at == self.at => self.ends += 1,
            _ => return false,
        }
        true
    }
}

#[test]
fn a_node_that_declines_its_vote_hears_of_each_abort_once() {
    let usual = Setting::with_workload(1, Workload::Messages);
    let mut w = crate::start_calm(Setting { nodes: 3, witness: None, partitions: 8, ..usual });
    let [voting, declining] = [1, 2].map(|at| {
        let nth = w.clients.keys.iter().position(|key| checks::serves(&w, at, key.partition));
        format!("INCR {}", lists::name(&w, "count", nth.expect("a key of each node")))
    });
    w.declining = Some(Declining { at: 2, steps: 0, ends: 0 });
    let session = sessions::connect_to(&w, 0);
    sessions::send(
        &mut w,
        session,
        vec!["MULTI".into(), voting, declining, "EXEC".into()],
        |_, (_, replies)| {
            assert_eq!(replies.all[3], Said::Reply(b"*2\r\n:1\r\n:1\r\n".into()));
        },
    );
    w.run_ms(2000);
    let Declining { steps, ends, .. } = w.declining.take().expect("it was set");
    assert!(steps > 10 && (steps - 1..=steps).contains(&ends), "{ends} ends for {steps} steps");
    sessions::await_all(&mut w);
}

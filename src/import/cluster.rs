//! Follows all shards of a Redis Cluster, through its failovers and changes of size.
//!
//! A shard's commands are run for the slots that it had when the session began. `writer.rs` deals with the others.

use super::session::{Break, End, RETRY_DELAY, Session};
use super::shard::{Fate, Shard};
use crate::client::deployment::Deployment;
use crate::client::topology;
use crate::worker::tasks::erased;
use std::rc::Rc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

/// How often the cluster is asked for its shards.
const REFRESH_INTERVAL: Duration = Duration::from_millis(200);
/// How long a cut-over waits for that.
const LAST_REFRESH_TIMEOUT: Duration = Duration::from_secs(2);

/// The shards that are followed.
struct Shards {
    session: Rc<Session>,
    /// Each with what the cluster last said of it.
    known: Vec<(topology::Shard, Rc<Shard>)>,
    tasks: JoinSet<Result<(), End>>,
    /// How many there have been.
    count: usize,
}

/// Follows the cluster until the cut-over.
pub(super) async fn follow(session: &Rc<Session>) -> Result<(), End> {
    let Some(mut cluster) = open(session).await? else { return Ok(()) };
    let mut shards =
        Shards { session: Rc::clone(session), known: Vec::new(), tasks: JoinSet::new(), count: 0 };
    let mut writer = session.writer.lock().await;
    for (number, shard) in cluster.shards().iter().enumerate() {
        shard.each_slot().for_each(|slot| writer.owners[slot] = Some(number));
        shards.add(shard.clone());
    }
    drop(writer);
    let ending = || session.state.import.changes.wait_for(|_| session.is_ending());
    while !session.is_ending() {
        tokio::select! {
            Some(ended) = shards.tasks.join_next() => joined(ended)?,
            () = ending() => {}
            // The links show what is wrong with a cluster that does not answer.
            () = async { sleep(REFRESH_INTERVAL).await; drop(cluster.refresh().await) } => shards.update(cluster.shards()),
        }
    }
    if let Ok(Ok(())) = timeout(LAST_REFRESH_TIMEOUT, cluster.refresh()).await {
        shards.update(cluster.shards());
    }
    shards.known.iter().for_each(|(_, shard)| shard.change(|feed| feed.fate = Fate::CutOver));
    while let Some(ended) = shards.tasks.join_next().await {
        joined(ended)?;
    }
    Ok(())
}

fn joined(ended: Result<Result<(), End>, tokio::task::JoinError>) -> Result<(), End> {
    ended.unwrap_or_else(|error| Err(End::Stop(error.to_string())))
}

/// Connects to the cluster, for the writer and for the caller; `None` if the import ends before that succeeds.
async fn open(session: &Session) -> Result<Option<Deployment>, End> {
    loop {
        match try_open(session).await {
            Ok(cluster) => {
                session.note_problem(None);
                return Ok(Some(cluster));
            }
            Err(Break::End(end)) => return Err(end),
            Err(Break::Link(why)) => session.note_problem(Some(format!("its shards are unknown: {why}"))),
        }
        if session.is_ending() {
            return Ok(None);
        }
        sleep(RETRY_DELAY).await;
    }
}

async fn try_open(session: &Session) -> Result<Deployment, Break> {
    let cluster = session.open(session.source()).await?;
    if !cluster.is_cluster() {
        return Err(End::Restart("the source is no cluster".into()).into());
    }
    // This checks all shards, as the first snapshot to arrive removes the keys of all.
    session.writer.lock().await.open_source(session).await?;
    Ok(cluster)
}

impl Shards {
    fn add(&mut self, told: topology::Shard) {
        let (session, shard) =
            (Rc::clone(&self.session), self.session.add_shard(Some(self.count), told.address.clone()));
        self.count += 1;
        self.known.push((told, Rc::clone(&shard)));
        self.tasks.spawn_local(erased(async move {
            shard.follow(&session).await?;
            if shard.feed().fate == Fate::Gone {
                session.shards.borrow_mut().retain(|other| !Rc::ptr_eq(other, &shard));
            }
            Ok(())
        }));
    }

    /// Points each shard at its present primary, and begins and ends shards.
    fn update(&mut self, present: &[topology::Shard]) {
        let mut left = std::mem::take(&mut self.known);
        let serves = |id: &str| present.iter().any(|shard| shard.id == id && !shard.slots.is_empty());
        for told in present {
            let was_in = |known: &topology::Shard| known.replicas.iter().any(|(id, _)| *id == told.id);
            let succeeds =
                |known: &topology::Shard| !serves(&known.id) && was_in(known) && !told.slots.is_empty();
            let same = left.iter().position(|(known, _)| known.id == told.id);
            match same.or_else(|| left.iter().position(|(known, _)| succeeds(known))) {
                Some(at) => {
                    let (mut known, shard) = left.swap_remove(at);
                    shard.change(|feed| {
                        (feed.address, feed.told) = (told.address.clone(), Some(told.clone()))
                    });
                    // In a failover, nodes are for a moment neither the primary nor its replicas.
                    known.replicas.push((known.id, known.address));
                    known.replicas.retain(|(id, _)| {
                        *id != told.id && told.replicas.iter().all(|(other, _)| other != id)
                    });
                    known.replicas.extend(told.replicas.iter().cloned());
                    self.known.push((topology::Shard { replicas: known.replicas, ..told.clone() }, shard));
                }
                None if told.slots.is_empty()
                    && self.known.iter().chain(&left).any(|(known, _)| was_in(known)) => {}
                None => self.add(told.clone()),
            }
        }
        left.iter().for_each(|(_, shard)| shard.change(|feed| feed.fate = Fate::Gone));
    }
}

//! Keeps a source that has lost its data from erasing the copy here, which may be the last one.
//!
//! The process that has been followed may remove what it likes. Any other is checked before its keys replace those here.
//! It is seldom quite empty, as its clients write again at once.

use super::eviction;
use super::session::{Break, End, Session};
use super::shard::Shard;
use super::writer::Writer;
use crate::client::deployment::Deployment;
use crate::client::{Address, Client, ClientError, Info};
use crate::state::export::standby::{Offer, Site};
use crate::state::import::{Data, Identity, Record};
use crate::state::keyspace::partition::SLOTS;
use crate::text::error_code::ErrorCode;
use crate::worker::tasks::spawn_local;
use shoal_protocol::resp::Reply;
use std::rc::Rc;

/// What a primary of the source says about itself.
#[derive(Clone)]
pub(super) struct Primary {
    address: String,
    pub(super) identity: Identity,
    /// The replication id that its data had before a promotion or a restart.
    former_id: String,
    is_replica: bool,
    /// Whether it is known to have loaded no key at its start.
    began_empty: bool,
    /// `None` if it does not tell.
    keys: Option<u64>,
    /// The databases that it has keys in, as far as it tells.
    filled: Vec<usize>,
    eviction: eviction::Source,
    /// The site that it stands for, if it is Shoal.
    pub(super) site: Option<Site>,
}

impl Primary {
    /// Reads the `info` that `client` has got. Without one, it counts the keys of so many `databases`.
    pub(super) async fn ask(
        client: &mut Client,
        address: &Address,
        info: &Info,
        databases: usize,
    ) -> Result<Primary, ClientError> {
        let text = |name| info.field(name).unwrap_or_default().to_string();
        if text("loading") == "1" {
            return Err(ClientError::Refused(b"LOADING the source is loading its data".to_vec()));
        }
        let keys = match info.fields().next() {
            Some(_) => Some(info.key_counts().map(|(_, keys)| keys).fold(0, u64::saturating_add)),
            None => count_keys(client, databases).await?,
        };
        Ok(Primary {
            address: address.to_string(),
            identity: Identity { run_id: text("run_id"), replication_id: text("master_replid") },
            former_id: text("master_replid2"),
            is_replica: text("role") == "slave",
            began_empty: text("rdb_last_load_keys_loaded") == "0" && text("aof_enabled") == "0",
            keys,
            filled: info.key_counts().map(|(db, _)| db).collect(),
            eviction: eviction::Source::of(info),
            site: None,
        })
    }

    /// Takes in what the primary says with a snapshot of the history `id`.
    pub(super) fn note_snapshot(&mut self, id: &str, offer: Option<Offer>) {
        // A server takes a new id for its first replica.
        self.identity.replication_id = id.into();
        if let Some((site, Offer { losses, keys })) = self.site.as_ref().zip(offer) {
            // A member of a cluster gets its keys from the others.
            self.began_empty &= !site.is_cluster;
            let (run_id, replication_id) = (site.id.clone(), format!("{} after {losses}", site.id));
            (self.identity, self.keys) = (Identity { run_id, replication_id }, Some(keys));
        }
    }

    /// The most keys here that it may replace; `None` for any number.
    fn may_replace(&self, record: &Record, source: &str) -> Option<u64> {
        let Identity { run_id, replication_id } = &self.identity;
        // A replica is emptied by the restart of its own primary, and a site by the loss of its partitions.
        let is_same = |known: &Identity| {
            !run_id.is_empty()
                && known.run_id == *run_id
                && (!self.is_replica && self.site.is_none() || known.replication_id == *replication_id)
        };
        if record.data == Data::Old || record.servers.values().any(is_same) {
            return None;
        }
        if self.site.is_some() && record.servers.values().any(|known| known.run_id == *run_id) {
            return Some(0);
        }
        // Whoever names another source wants its data, whatever that is.
        if record.source != source {
            return None;
        }
        // A cluster that keeps its data keeps its id.
        if record.site.as_ref().is_some_and(|known| known.is_cluster) {
            return Some(0);
        }
        let is_heir = |known: &Identity| [replication_id, &self.former_id].contains(&&known.replication_id);
        if self.began_empty
            && record.servers.contains_key(&self.address)
            && !record.servers.values().any(is_heir)
        {
            return Some(0);
        }
        self.keys.map(|keys| keys.saturating_mul(2))
    }

    /// Fails if its keys would become evictable, and has `writer` check the same for databases that it fills later.
    fn check_eviction(&self, session: &Session, writer: &mut Writer) -> Result<(), End> {
        writer.eviction = self.eviction;
        self.eviction.check(&session.state, self.filled.iter().copied()).map_err(End::Stop)
    }

    /// Fails if more than `most` keys here are in these `slots`.
    async fn check(
        &self,
        session: &Session,
        writer: &mut Writer,
        slots: &[bool],
        most: u64,
    ) -> Result<(), End> {
        if !writer.has_more_keys(slots, most).await? {
            return Ok(());
        }
        let why = format!(
            "{} seems to have restarted empty{} (it has {} keys now), so the keys here are kept. Repeat REPLICAOF to replace them",
            self.address,
            if self.site.is_some() { " or lost partitions" } else { "" },
            self.keys.unwrap_or(0)
        );
        session.recorder.change(|record| record.distrust = Some(why.clone())).await?;
        Err(End::Stop(why))
    }
}

/// Checks a `primary` that offers a full sync of the source, or of that `shard` of it, and records it as followed.
pub(super) async fn admit(session: &Rc<Session>, shard: &Shard, primary: Primary) -> Result<(), End> {
    let (number, told) = (shard.number, shard.feed().told.clone());
    let (session, source) = (Rc::clone(session), session.source().to_string());
    // The link may be dropped at any time, and the writer must not be left with a reply to come.
    let admitted = spawn_local(async move {
        primary.check_eviction(&session, &mut *session.writer.lock().await)?;
        let record = session.recorder.record().await;
        if let Some(most) = primary.may_replace(&record, &source) {
            let mut writer = session.writer.lock().await;
            let mut slots: Vec<bool> = writer.owners.iter().map(|owner| *owner == number).collect();
            // Slots that have moved to it have no owner. A new shard may have got its first since it counted its keys.
            if let Some(told) = told.filter(|_| record.servers.contains_key(&primary.address)) {
                told.each_slot().for_each(|slot| slots[slot] = true);
            }
            primary.check(&session, &mut writer, &slots, most).await?;
        }
        note(&session, source, vec![primary]).await
    });
    admitted.await.unwrap_or_else(|error| Err(End::Stop(error.to_string())))
}

/// Records a `primary` that goes on with the stream, which proves that it has the data.
pub(super) async fn admit_heir(session: &Rc<Session>, primary: Primary) -> Result<(), End> {
    let (session, source) = (Rc::clone(session), session.source().to_string());
    let noted = spawn_local(async move { note(&session, source, vec![primary]).await });
    noted.await.unwrap_or_else(|error| Err(End::Stop(error.to_string())))
}

/// Checks all primaries from which `writer` copies keys, unless it still has the connections of the last check. Whatever
/// has been read from them must be used only after this.
pub(super) async fn admit_all(session: &Session, writer: &mut Writer) -> Result<(), Break> {
    let Some(deployment) = &mut writer.source else { return Ok(()) };
    let connections = Some((deployment.reconnections, deployment.primaries()));
    if writer.admitted == connections {
        return Ok(());
    }
    let source = session.source().to_string();
    let (primaries, record) = (ask_all(session, deployment).await?, session.recorder.record().await);
    for (primary, slots) in &primaries {
        primary.check_eviction(session, writer)?;
        if let Some(most) = primary.may_replace(&record, &source) {
            primary.check(session, writer, slots, most).await?;
        }
    }
    note(session, source, primaries.into_iter().map(|(primary, _)| primary).collect()).await?;
    writer.admitted = connections;
    Ok(())
}

/// The primaries that may have keys, each with whether it serves each slot.
async fn ask_all(session: &Session, source: &mut Deployment) -> Result<Vec<(Primary, Vec<bool>)>, Break> {
    let (mut primaries, shards) = (Vec::new(), source.shards().to_vec());
    for shard in shards {
        let mut slots = vec![!source.is_cluster(); SLOTS.into()];
        shard.each_slot().for_each(|slot| slots[slot] = true);
        if !slots.contains(&true) {
            continue;
        }
        // With this connection open, a later restart shows as a reconnection.
        source.call(&shard.address, &["PING"]).await?;
        let mut client = session.connect(shard.address.clone()).await?;
        let (info, databases) = (client.info().await?, session.state.keyspace.databases());
        primaries.push((Primary::ask(&mut client, &shard.address, &info, databases).await?, slots));
    }
    Ok(primaries)
}

async fn note(session: &Session, source: String, primaries: Vec<Primary>) -> Result<(), End> {
    let add = |record: &mut Record| {
        if record.source != source {
            *record = Record { data: record.data, source, ..Record::default() };
        }
        record.site = primaries.first().and_then(|primary| primary.site.clone());
        record.servers.extend(primaries.into_iter().map(|primary| (primary.address, primary.identity)));
    };
    session.recorder.change(add).await
}

async fn count_keys(client: &mut Client, databases: usize) -> Result<Option<u64>, ClientError> {
    let mut sum = 0_u64;
    for db in 0..databases {
        if db > 0 && matches!(client.call(["SELECT", &db.to_string()]).await?, Reply::Error(_)) {
            break;
        }
        match client.call(["DBSIZE"]).await? {
            Reply::Int(keys) => sum = sum.saturating_add(keys.unsigned_abs()),
            Reply::Error(text) if ErrorCode::of(&text) == ErrorCode::Loading => {
                return Err(ClientError::Refused(text));
            }
            _ => return Ok(None),
        }
    }
    Ok(Some(sum))
}

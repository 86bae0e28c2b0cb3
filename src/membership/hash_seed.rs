//! The seed of the hash function. Members share it, so that a scan can go on at another node.
//!
//! It comes from `cluster-secret`, and must outlast that. So after a rotation it is a shared setting, for nodes that join
//! later, and each member has it in a file, as it loads its keys before it reads the map.
//!
//! Without a secret, each process has a seed of its own, as a node hashes keys before it knows of any cluster. Its cursors
//! then say so, and a scan begins again at another node (`engine/scan.rs`).

use crate::cluster::consensus;
use crate::cluster::key::Key;
use crate::cluster::metadata::Metadata;
use crate::config::{Config, id, to_path};
use crate::os;
use crate::persistence::file;
use crate::process::until_due;
use crate::state::State;
use crate::state::cluster::protection::secrets;
use crate::store::hasher;
use sha2::{Digest, Sha256};
use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// It holds the 32 bytes of the seed.
const FILE_NAME: &str = "shoal-hash.seed";
const INTERVAL: Duration = Duration::from_secs(1);

type Seed = [u8; 32];

/// Seeds the hash function of a node that starts.
pub(crate) fn set(config: &Config) {
    // During the first rotation, the other members still have the seed of the previous secret.
    let of_secret = || secrets(config).iter().rev().find_map(|secret| derive(secret));
    // The file may be left from a cluster that the node has left.
    let own = Some(path(config)).filter(|path| !config.flag(id::GATEWAY) && path.exists());
    if let Some(path) = own.as_ref().filter(|_| !consensus::file_in(&to_path(&config.text(id::DIR))).exists())
    {
        file::discard(path);
    }
    if let Some(seed) = own.and_then(|path| read(&path)).or_else(of_secret) {
        hasher::seed(words(seed));
    }
}

/// Takes the seed from `map`. That has an effect at a new node, which has hashed no key yet.
pub(super) fn adopt(map: &Metadata) {
    if let Some(seed) = agreed(map) {
        hasher::seed(words(seed));
    }
}

/// Shares and stores the seed once the secret no longer gives it, for ever.
pub(super) async fn keep(state: Arc<State>) {
    let (cluster, mut stored, mut has_failed) = (&state.cluster, None, false);
    // A seed that comes from a mistyped secret must not become the cluster's.
    let mut is_common = false;
    loop {
        tokio::time::sleep(until_due(INTERVAL)).await;
        match agreed(&cluster.map()) {
            Some(seed) if stored != Some(seed) => {
                let path = path(&state.config);
                let written = tokio::task::spawn_blocking(move || write(&path, seed)).await;
                match written.unwrap_or_else(|panic| Err(panic.into())) {
                    Ok(()) => stored = Some(seed),
                    Err(_) if has_failed => {}
                    Err(error) => {
                        has_failed = true;
                        tracing::warn!("cannot write {FILE_NAME}, which is tried again: {error}");
                    }
                }
            }
            None if cluster.has_lease() => {
                let present = derive(state.config.text(id::CLUSTER_SECRET).as_bytes()).map(words);
                let proved = cluster.protection.links().into_iter().map(|link| link.steering.terms().secret);
                is_common = is_common
                    || proved
                        .chain(secrets(&state.config))
                        .any(|secret| derive(&secret).map(words) == hasher::given_seed());
                if let Some(own) =
                    hasher::given_seed().filter(|own| is_common && present.is_some_and(|it| it != *own))
                {
                    let value = own.map(u64::to_le_bytes).concat();
                    cluster.agree_on(vec![Key::HashSeed.entry(Some(value))]).await;
                }
            }
            _ => {}
        }
    }
}

fn derive(secret: &[u8]) -> Option<Seed> {
    let digest = Sha256::new().chain_update(b"the hash of keys").chain_update(secret);
    (!secret.is_empty()).then(|| digest.finalize().into())
}

fn words(seed: Seed) -> [u64; 4] {
    std::array::from_fn(|at| u64::from_le_bytes(seed.as_chunks().0[at]))
}

fn agreed(map: &Metadata) -> Option<Seed> {
    map.value(Key::HashSeed)?.try_into().ok()
}

fn path(config: &Config) -> PathBuf {
    to_path(&config.text(id::DIR)).join(FILE_NAME)
}

/// A file that is damaged counts as missing, and is written again from the map.
fn read(path: &Path) -> Option<Seed> {
    fs::read(path).ok()?.try_into().ok()
}

fn write(path: &Path, seed: Seed) -> io::Result<()> {
    if read(path) == Some(seed) {
        return Ok(());
    }
    file::replace(path, |file| {
        os::make_private(file)?;
        file.write_all(&seed)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stored_seed_is_that_of_the_first_secret() {
        let sample = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/it/samples/hash-1.seed");
        assert_eq!(read(&sample).unwrap(), derive(b"secret").unwrap());
    }
}

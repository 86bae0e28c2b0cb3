//! Secrets from outside the configuration: a line `NAME-file PATH`, or the variables `SHOAL_NAME` and `SHOAL_NAME_FILE`.
//!
//! This works for each sensitive directive. No error shows a secret, and CONFIG REWRITE copies none into the file.
//! The placeholders of the manual are no secrets, and are refused.

use super::encoding::{decode, to_text};
use super::table::Id;
use super::{Config, file, id};
use crate::error::Error;
use std::io::Read;
use std::path::Path;

/// A longer file is not meant as a secret.
const MAX_FILE_BYTES: u64 = 64 << 10;

/// Fails if `value` is a placeholder of the manual or the examples, and would let all their readers in.
///
/// `cluster-secret-previous` and `user` lines take one, so that a cluster that runs with it can change over.
pub(super) fn check_unpublished(id: Id, value: &[u8]) -> Result<(), &'static str> {
    let is_published = value.trim_ascii().eq_ignore_ascii_case(b"change-me");
    if id == id::CLUSTER_SECRET && (is_published || value == b"SECRET") {
        Err(
            "this is the manual's placeholder, which everybody knows. Use a secret from `openssl rand -hex 24`. If the \
             other nodes still run with the placeholder, give it as cluster-secret-previous until all have the new one",
        )
    } else if id == id::REQUIREPASS && is_published {
        Err(
            "this is the manual's placeholder, which everybody knows. Use a password from `openssl rand -hex 24`. \
             docs/security.md says how to keep both while clients change over",
        )
    } else {
        Ok(())
    }
}

/// The directive that a line with this `name` reads from a file.
pub(super) fn read_by(name: &str) -> Option<Id> {
    Id::find(name.to_ascii_lowercase().strip_suffix("-file")?).filter(|id| id.row().sensitive)
}

/// Sets a directive to the one line of the file at `path`.
pub(super) fn read(config: &mut Config, id: Id, path: &Path) -> Result<(), String> {
    let mut bytes = Vec::new();
    let text = std::fs::File::open(path)
        .and_then(|file| file.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes))
        .and_then(|_| decode(&bytes))
        .map_err(|error| format!("cannot read {}: {error}", path.display()))?;
    let lines =
        Vec::from_iter(text.split(|byte| *byte == b'\n').filter(|line| !line.trim_ascii().is_empty()));
    // An empty password would let everybody in.
    match lines[..] {
        [secret] if bytes.len() as u64 <= MAX_FILE_BYTES => assign(config, id, secret),
        [] => Err(format!("{} is empty", path.display())),
        _ => Err(format!("{} must hold the secret alone, on one line", path.display())),
    }
}

/// Sets the directives that the environment names. A variable that is empty counts as missing.
pub(super) fn take_from_environment(config: &mut Config) -> Result<(), Error> {
    let value = |name: &str| std::env::var_os(name).filter(|value| !value.is_empty());
    for id in Id::all().filter(|id| id.row().sensitive) {
        let name = format!("SHOAL_{}", id.name().replace('-', "_").to_ascii_uppercase());
        let taken = match (value(&name), value(&format!("{name}_FILE"))) {
            (None, None) => Ok(()),
            (Some(secret), None) => {
                assign(config, id, secret.as_encoded_bytes()).map_err(|why| format!("{name}: {why}"))
            }
            (None, Some(path)) => {
                read(config, id, Path::new(&path)).map_err(|why| format!("{name}_FILE: {why}"))
            }
            (Some(_), Some(_)) => Err(format!("set either {name} or {name}_FILE")),
        };
        taken.map_err(Error::Conflict)?;
    }
    Ok(())
}

fn assign(config: &mut Config, id: Id, secret: &[u8]) -> Result<(), String> {
    file::assign(config, id, &[to_text(secret)])?;
    config.from_outside.push((id, config.text(id)));
    Ok(())
}

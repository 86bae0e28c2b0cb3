//! Keeps the passwords of upstream servers out of the cluster's metadata, which backups of `dir` carry off.
//!
//! A shared directive has only the name of each password: a keyed hash. The password is a setting of its own, its *envelope*,
//! encrypted under `cluster-secret`, which is not in `dir`. A new secret changes only envelopes, so its rotation cannot undo a
//! client's concurrent change of the directive.

use super::protection::secrets;
use crate::cluster::key::{Family, Key};
use crate::cluster::metadata::{Agreed, Setting, Settings};
use crate::config::id;
use crate::config::passwords::{self, SEALED};
use crate::config::table::Id;
use crate::state::State;
use aes_gcm_siv::aead::Aead;
use aes_gcm_siv::{Aes256GcmSiv, Nonce};
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use hmac::{Hmac, KeyInit, Mac};
use sha2::Sha256;
use std::borrow::Cow;

/// The directives that may have passwords.
const HOLDERS: [Id; 3] = [id::UPSTREAM_AUTH, id::UPSTREAM_SENTINEL_AUTH, id::CACHE];

/// The settings that store these `directives`, which are names and values: for the cluster, or for the log of a lone node.
pub(crate) fn seal(state: &State, directives: impl Iterator<Item = (String, String)>) -> Settings {
    let (keys, mut settings) = (Keys::of(state), Settings::new());
    for (name, value) in directives {
        let value = if state.cluster.is_on() {
            passwords::replace(&name, &value, |password| {
                if passwords::is_missing(password.as_bytes()) {
                    return password.into();
                }
                settings.extend(keys.envelopes(password));
                keys.name(password)
            })
        } else {
            passwords::hide(&name, &value)
        };
        settings.push((Setting::Directive(name), Some(value.into_bytes())));
    }
    settings
}

/// The `agreed` settings with their passwords, as far as this node can get them.
pub(crate) fn open<'a>(state: &State, agreed: &'a Agreed) -> Cow<'a, Agreed> {
    if names(agreed).is_empty() {
        return Cow::Borrowed(agreed);
    }
    let mut opened = agreed.clone();
    for (directive, value) in holders(agreed) {
        let value =
            passwords::replace(directive, &value, |name| find(state, agreed, name).unwrap_or(name.into()));
        opened.insert(Setting::Directive(directive.into()), Some(value.into_bytes()));
    }
    Cow::Owned(opened)
}

/// The settings that add the envelopes which this node's present secret lacks, and remove those of former passwords. If it
/// `sweeps`, they also remove those of other secrets.
pub(crate) fn upkeep(state: &State, sweeps: bool) -> Settings {
    let (map, keys) = (state.cluster.map(), Keys::of(state));
    let names = names(&map.settings);
    let envelopes = || {
        map.keys_of(Family::Envelope).filter_map(|key| match key {
            Key::Envelope { password, .. } => Some((password, key.setting())),
            _ => None,
        })
    };
    let former = envelopes().filter(|(password, _)| !names.iter().any(|name| password.starts_with(name)));
    let mut settings: Settings = former.map(|(_, setting)| (setting, None)).collect();
    let present = &keys.secrets[0];
    let is_there = |setting: &Setting| map.settings.get(setting).is_some_and(Option::is_some);
    for name in &names {
        let own = keys.setting(name, present);
        if !is_there(&own) {
            settings.extend(
                find(state, &map.settings, name).iter().flat_map(|password| keys.envelopes(password)),
            );
        } else if sweeps {
            let others = envelopes().filter(|(password, other)| password.starts_with(name) && *other != own);
            settings.extend(others.map(|(_, setting)| (setting, None)));
        }
    }
    settings
}

fn holders(agreed: &Agreed) -> impl Iterator<Item = (&'static str, Cow<'_, str>)> {
    let value = |id: Id| agreed.get(&Setting::Directive(id.name().into()))?.as_deref();
    HOLDERS.into_iter().filter_map(move |id| Some((id.name(), String::from_utf8_lossy(value(id)?))))
}

/// The names of the sealed passwords in use.
fn names(agreed: &Agreed) -> Vec<String> {
    let all = holders(agreed).flat_map(|(directive, value)| passwords::within(directive, &value));
    all.filter(|name| name.starts_with(SEALED)).collect()
}

/// The password with this `name`. If no envelope opens, the node may have it from its files, or from before.
fn find(state: &State, agreed: &Agreed, name: &str) -> Option<String> {
    let keys = Keys::of(state);
    let mut own = HOLDERS.into_iter().flat_map(|id| passwords::within(id.name(), &state.config.print(id)));
    keys.open(agreed, name).or_else(|| own.find(|password| keys.name(password) == name))
}

/// What a node seals and opens with.
struct Keys {
    /// The cluster's random key. It is stored with the metadata, so it is only a salt.
    salt: u128,
    secrets: Vec<Vec<u8>>,
}

impl Keys {
    fn of(state: &State) -> Keys {
        Keys { salt: state.cluster.identity().map_or(0, |own| own.key), secrets: secrets(&state.config) }
    }

    fn name(&self, password: &str) -> String {
        format!(
            "{SEALED}{}",
            BASE64_URL_SAFE_NO_PAD.encode(&self.derive("password", password.as_bytes())[..12])
        )
    }

    fn setting(&self, name: &str, secret: &[u8]) -> Setting {
        let secret = BASE64_URL_SAFE_NO_PAD.encode(&self.derive("secret", secret)[..6]);
        Key::Envelope { password: name, secret: &secret }.setting()
    }

    fn envelopes(&self, password: &str) -> Settings {
        let name = self.name(password);
        let envelope = |secret: &Vec<u8>| {
            let sealed = self.cipher(&name, secret).encrypt(&Nonce::default(), password.as_bytes());
            (self.setting(&name, secret), Some(sealed.expect("a password is not too long")))
        };
        self.secrets.iter().map(envelope).collect()
    }

    fn open(&self, agreed: &Agreed, name: &str) -> Option<String> {
        self.secrets.iter().find_map(|secret| {
            let sealed = agreed.get(&self.setting(name, secret))?.as_deref()?;
            String::from_utf8(self.cipher(name, secret).decrypt(&Nonce::default(), sealed).ok()?).ok()
        })
    }

    /// Each password has a key of its own, so the nonce can be fixed, and all nodes make the same envelope.
    fn cipher(&self, name: &str, secret: &[u8]) -> Aes256GcmSiv {
        Aes256GcmSiv::new(&self.derive(name, secret).into())
    }

    fn derive(&self, purpose: &str, input: &[u8]) -> [u8; 32] {
        let mac =
            Hmac::<Sha256>::new_from_slice(&self.salt.to_le_bytes()).expect("HMAC takes keys of any length");
        mac.chain_update(purpose).chain_update([0]).chain_update(input).finalize().into_bytes().into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stored_envelope_opens_only_with_its_secret() {
        let (setting, bytes) =
            include_str!("../../../tests/it/samples/envelope-1.txt").split_once('\n').unwrap();
        let agreed = Agreed::from_iter([(
            Setting::Directive(setting.into()),
            BASE64_URL_SAFE_NO_PAD.decode(bytes.trim()).ok(),
        )]);
        for (secret, password) in [("secret", Some("user word")), ("other", None)] {
            let keys = Keys { salt: 7, secrets: vec![secret.into()] };
            assert_eq!(keys.open(&agreed, &keys.name("user word")).as_deref(), password);
        }
    }
}

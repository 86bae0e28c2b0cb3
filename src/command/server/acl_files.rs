//! Users in files: the `user` lines of the configuration, and the ACL file.

use super::acl::{all_channels, catalogue};
use crate::config::{UserLine, acl_file, id, odd_space};
use crate::error::Error;
use crate::state::State;
use crate::state::acl::rules::{RuleError, Rules, merge_selectors};
use crate::state::acl::{Acl, SetError, User, has_blanks};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Creates the users defined in the configuration or in the ACL file. Called when a node starts.
pub(crate) fn load_users(state: &State) -> Result<(), Error> {
    let lines = state.config.users();
    state.declared.update(|declared| declared.damage = state.config.damage.clone());
    if let Some(path) = acl_file::path(&state.config) {
        if !lines.is_empty() {
            let text =
                "'user' lines and an 'aclfile' cannot stand together: which of them holds would be a guess";
            return Err(Error::Conflict(text.to_string()));
        }
        let text = acl_file::read(&path).map_err(|source| Error::Read { path, source })?;
        let users = parse_file(state, &text).map_err(Error::Conflict)?;
        state.declared.update(|declared| declared.damage.note(&text));
        state.acl.replace(users, all_channels(state));
        return Ok(());
    }
    let mut seen: Vec<&[u8]> = Vec::new();
    for line in lines {
        let Some((name, words)) = line.split_first() else { continue };
        let shown = String::from_utf8_lossy(name);
        let refused = |what: &str| {
            // Such a character may have joined a password to the name or the rule that would be shown.
            Err(Error::Conflict(match odd_space(&line.join(&b' ')) {
                Some(odd) => format!("error in the declaration of user number {}: {odd}", seen.len() + 1),
                None => format!("error in the declaration of the user '{shown}': {what}"),
            }))
        };
        if has_blanks(name) {
            return refused("names of users cannot contain blanks");
        }
        if seen.contains(&&**name) {
            return refused("Duplicate user found. A user can only be defined once in config files");
        }
        match state.acl.define_user(name, words.iter().map(Vec::as_slice), all_channels(state)) {
            Ok(user) if !user.rules().enabled => {
                tracing::info!("the user '{shown}' is disabled: there is no 'on' among its rules");
            }
            Ok(_) => {}
            Err(SetError::Rule(rule, why @ RuleError::Unknown)) => {
                return refused(&format!("{}: {}", String::from_utf8_lossy(&rule), why.text()));
            }
            // Any other rule may be a mistyped password, so it is not shown.
            Err(SetError::Rule(_, why)) => return refused(why.text()),
            Err(SetError::OpenSelector(_)) => return refused("a parenthesis is not closed"),
        }
        seen.push(name);
    }
    Ok(())
}

/// The users as `user` lines for the configuration file; `None` if they are still those that it defines.
pub(crate) fn changed_user_lines(state: &State) -> Option<Vec<UserLine>> {
    let configured = Acl::new(catalogue(), all_channels(state));
    configured.set_default_password(&state.config.text(id::REQUIREPASS));
    for (name, words) in state.config.users().iter().filter_map(|line| line.split_first()) {
        let _ = configured.define_user(name, words.iter().map(Vec::as_slice), all_channels(state));
    }
    let lines = user_lines(&state.acl);
    (lines != user_lines(&configured)).then_some(lines)
}

/// All users as `user` lines.
fn user_lines(acl: &Acl) -> Vec<UserLine> {
    let words = |user: Arc<User>| {
        let rules = user.rules().describe();
        let rules = rules.split(|byte| *byte == b' ').map(<[u8]>::to_vec);
        std::iter::once(user.name.to_vec()).chain(rules).collect()
    };
    acl.users().into_iter().map(words).collect()
}

/// Parses an ACL file; returns its users, or all errors in it.
pub(super) fn parse_file(state: &State, text: &[u8]) -> Result<BTreeMap<Box<[u8]>, Rules>, String> {
    let file = state.config.text(id::ACLFILE);
    let terms = state.acl.terms(all_channels(state));
    let mut users: BTreeMap<Box<[u8]>, Rules> = BTreeMap::new();
    let mut errors = String::new();
    for (number, line) in text.split(|byte| *byte == b'\n').enumerate() {
        let (place, odd, start) = (format!("{file}:{}", number + 1), odd_space(line), errors.len());
        let mut wrong = |what: String| match &odd {
            None => errors.push_str(&what),
            // It may have joined a password to the word that would be shown.
            Some(odd) if errors.len() == start => errors.push_str(&format!("{place}: {odd}. ")),
            Some(_) => {}
        };
        let mut words = line.split(u8::is_ascii_whitespace).filter(|word| !word.is_empty());
        // Later in a line, `#` begins the digest of a password.
        let Some(first) = words.next().filter(|first| !first.starts_with(b"#")) else { continue };
        let Some(name) = words.next().filter(|_| first == b"user") else {
            wrong(format!("{place} should start with user keyword followed by the username. "));
            continue;
        };
        let shown = String::from_utf8_lossy(name);
        if has_blanks(name) {
            wrong(format!("'{place}: username '{shown}' contains invalid characters. "));
            continue;
        }
        if users.contains_key(name) {
            wrong(format!("WARNING: Duplicate user '{shown}' found on line {}. ", number + 1));
            continue;
        }
        let mut rules = Rules::new(terms);
        match merge_selectors(words.map(<[u8]>::trim_ascii)) {
            Err(_) => wrong(format!("{place}: Unmatched parenthesis in selector definition.")),
            Ok(words) => {
                let mut told = false;
                for word in words {
                    match rules.apply(terms, &word) {
                        Ok(()) => {}
                        // An unknown rule cannot contain a secret.
                        Err(why @ RuleError::Unknown) => {
                            let word = String::from_utf8_lossy(&word);
                            let what = why.text();
                            wrong(format!("{place}: Error in applying operation '{word}': {what}. "));
                        }
                        // Only the first of these errors is reported, because it may have caused the others.
                        Err(why) if !std::mem::replace(&mut told, true) => {
                            wrong(format!("{place}: {}. ", why.text()));
                        }
                        Err(_) => {}
                    }
                }
            }
        }
        if let Some(odd) = odd.filter(|_| errors.len() == start) {
            tracing::warn!("{place}: {odd}");
        }
        users.insert(name.into(), rules);
    }
    if errors.is_empty() {
        return Ok(users);
    }
    errors
        .push_str("WARNING: ACL errors detected, no change to the previously active ACL rules was performed");
    Err(errors)
}

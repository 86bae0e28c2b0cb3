//! The rules that a command has added to a user, for the leader of a cluster to apply again.
//!
//! Another node may have changed the user meanwhile. If each proposed only its result, one of the changes would be lost.

use super::Acl;
use super::rules::{RuleError, Rules, digest, merge_selectors};
use serde::{Deserialize, Serialize};

/// Rules that one node has applied without an error.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Edit {
    /// They have digests in place of passwords, which never leave a node.
    words: Vec<Vec<u8>>,
    /// That node's `acl-pubsub-default`.
    all_channels: bool,
}

impl Edit {
    pub(crate) fn new<'a>(words: impl IntoIterator<Item = &'a [u8]>, all_channels: bool) -> Edit {
        let hashed = |word: &[u8]| match word {
            [b'>', password @ ..] => format!("#{}", digest(password)).into_bytes(),
            [b'<', password @ ..] => format!("!{}", digest(password)).into_bytes(),
            _ => word.to_vec(),
        };
        Edit { words: words.into_iter().map(hashed).collect(), all_channels }
    }

    /// What it makes of the rules `before`, as an ACL file has them; `None` if this node does not understand a rule.
    pub(crate) fn apply(&self, acl: &Acl, before: &[u8]) -> Option<Vec<u8>> {
        let terms = acl.terms(self.all_channels);
        let mut rules = Rules::new(terms);
        let words = before.split(|byte| *byte == b' ').chain(self.words.iter().map(Vec::as_slice));
        for word in merge_selectors(words).ok()? {
            match rules.apply(terms, &word) {
                Ok(()) => {}
                // The other change has already done what this rule asks for.
                Err(RuleError::KeysAfterAll | RuleError::ChannelsAfterAll | RuleError::NoSuchPassword) => {}
                Err(_) => return None,
            }
        }
        Some(rules.describe())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_edit_gives_what_its_rules_give_and_carries_no_password() {
        let words = |text: &'static str| text.split(' ').map(str::as_bytes);
        for all_channels in [false, true] {
            let acl = Acl::new(crate::command::server::acl::catalogue(), all_channels);
            let mut before = Vec::new();
            for text in ["on >secret1 ~a +@read -get", "(~b +set) >secret2", "<secret1 +get", "reset allkeys"]
            {
                let edit = Edit::new(words(text), all_channels);
                assert!(!String::from_utf8_lossy(&edit.words.concat()).contains("secret"));
                let after = acl.set_user(b"app", words(text), all_channels).unwrap().rules().describe();
                assert_eq!(edit.apply(&acl, &before).as_ref(), Some(&after), "{text}");
                before = after;
            }
            let apply = |text| Edit::new(words(text), all_channels).apply(&acl, &before).unwrap();
            assert_eq!(apply("~covered <gone on"), apply("on"));
        }
    }
}

//! The rules that a command has added to a user, kept so that a cluster can apply them again.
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

    /// About how many bytes it takes in a message.
    pub(crate) fn size(&self) -> usize {
        self.words.iter().map(|word| word.len() + 1).sum()
    }

    /// Returns `None` if this node does not understand a rule.
    fn apply(&self, acl: &Acl, mut rules: Rules) -> Option<Rules> {
        for word in merge_selectors(self.words.iter().map(Vec::as_slice)).ok()? {
            match rules.apply(acl.terms(self.all_channels), &word) {
                Ok(()) => {}
                // The other change has already done what this rule asks for.
                Err(RuleError::KeysAfterAll | RuleError::ChannelsAfterAll | RuleError::NoSuchPassword) => {}
                Err(_) => return None,
            }
        }
        Some(rules)
    }
}

/// A change of a user: the rules that it gave at its node, or `None` for a deletion, and its edit, unless it replaces all rules.
pub(crate) type UserChange<'a> = (Option<&'a [u8]>, Option<&'a Edit>);

/// The rules that a user has after these `steps`. Parses and prints it only once, as it may be large.
pub(crate) fn replay(acl: &Acl, steps: &[UserChange]) -> Option<Vec<u8>> {
    // Without earlier rules to build on, the first result counts: it may include rules from its node's files.
    let start = steps.iter().rposition(|(_, edit)| edit.is_none()).unwrap_or(0);
    let ((before, _), later) = steps[start..].split_first()?;
    let Some((_, Some(first))) = later.first() else { return before.map(<[u8]>::to_vec) };
    let before = Edit::new(before.unwrap_or_default().split(|byte| *byte == b' '), first.all_channels);
    let mut edits = std::iter::once(&before).chain(later.iter().filter_map(|(_, edit)| *edit));
    let after =
        edits.try_fold(Rules::new(acl.terms(first.all_channels)), |rules, edit| edit.apply(acl, rules));
    after.map(|rules| rules.describe()).or_else(|| {
        tracing::warn!(
            "a user has rules that this node does not know: of concurrent changes, only the last counts"
        );
        later.last()?.0.map(<[u8]>::to_vec)
    })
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
                assert_eq!(
                    replay(&acl, &[(Some(&before), None), (None, Some(&edit))]).as_ref(),
                    Some(&after),
                    "{text}"
                );
                before = after;
            }
            let apply = |steps: &[UserChange], text| {
                let edit = Edit::new(words(text), all_channels);
                replay(&acl, &[steps, &[(Some(b"proposed"), Some(&edit))]].concat()).unwrap()
            };
            let (known, deleted) = ((Some(&*before), None), (None, None));
            assert_eq!(apply(&[known], "~covered <gone on"), apply(&[known], "on"));
            assert_eq!(apply(&[known, deleted], "on"), apply(&[known], "reset on"));
            assert_eq!([apply(&[], "on"), apply(&[known], "+nosuch")], [b"proposed"; 2]);
        }
    }
}

//! `hide-user-data-from-log`: removes keys and values from a message on its way to the log.
//!
//! The same messages go to INFO and to replies, where they stay whole. So a message marks such data by its wording: a name
//! follows `key` or `region` in double quotes, and a command's reply comes last, after one of the words of [`REPLY`].

use super::{Config, id};
use regex_lite::Regex;
use std::sync::LazyLock;

static NAME: LazyLock<Regex> = LazyLock::new(|| pattern(r#"\b(key|region) "(?:[^"\\]|\\.)*""#));
/// An error quotes arguments without escaping them, so all goes from its first quote on. An apostrophe is no quote.
static REPLY: LazyLock<Regex> = LazyLock::new(|| {
    pattern(r#"(?s)((?:answers:|fails here:|passed over:|the request, but).*?)\B\\?['"`].*"#)
});

fn pattern(text: &str) -> Regex {
    Regex::new(text).expect("a valid pattern")
}

impl Config {
    /// The `message` as the log may show it.
    #[doc(hidden)]
    pub fn for_log(&self, message: &str) -> String {
        if !self.flag(id::HIDE_USER_DATA_FROM_LOG) {
            return message.into();
        }
        REPLY.replace(&NAME.replace_all(message, "$1 *redacted*"), "${1}*redacted*").into_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_and_quoted_arguments_are_removed() {
        for (message, logged) in [
            (r#"key "a\"b\\" is there twice; see 'x'"#, "key *redacted* is there twice; see 'x'"),
            (
                r#"X of the key "k" fails here: ERR Can't find 'it's' (1)"#,
                "X of the key *redacted* fails here: ERR Can't find *redacted*",
            ),
            (
                r"x is passed over: NOGROUP No such key \'k\'",
                "x is passed over: NOGROUP No such key *redacted*",
            ),
            ("no reply to the request, but 'VALUE k'", "no reply to the request, but *redacted*"),
        ] {
            assert_eq!(Config::default().for_log(message), logged);
        }
    }
}

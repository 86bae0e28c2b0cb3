//! The meta commands: a key and single-letter flags, some of which have a token.
//!
//! Every command accepts all flags and ignores those that do not apply to it. Replies contain the flags in
//! the order of the request, and some flags affect the ones after them (`t` before or after `T`), so the
//! order is kept.
//!
//! Invariant: a [`Meta`] contains no unknown or repeated flag, and none without its required token.

use super::fault::Fault;
use super::key::{MAX_KEY, WireKey};
use super::text::{Head, Line, Request, Verb, block_len};
use super::token::{Tokens, parse_exptime, parse_u32, parse_u64};

/// Maximum number of flags of a request.
pub const MAX_FLAGS: usize = 18;

/// Maximum number of flags of `ms`, whose length takes the place of one.
const MAX_SET_FLAGS: usize = MAX_FLAGS - 1;

/// Maximum length of an opaque token in bytes, including its letter.
pub const MAX_OPAQUE: usize = 32;

/// The key and flags of a meta command. The values of flags are parsed on demand: few of them are ever used,
/// and requests stay small enough to be passed by value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Meta<'a> {
    key: WireKey<'a>,
    flags: Tokens<'a>,
    /// One bit per given flag; `A` is the lowest.
    given: u64,
}

impl<'a> Meta<'a> {
    /// The key as written by the client.
    #[inline]
    pub fn key(&self) -> WireKey<'a> {
        self.key
    }

    /// Whether the flag `letter` was given. The flags without a token are `b c f h I k l q s t u v x`.
    #[inline]
    pub fn has(&self, letter: u8) -> bool {
        let bit = letter.wrapping_sub(b'A');
        bit < 64 && self.given >> bit & 1 == 1
    }

    /// The letters of all flags in the order of the request.
    #[inline]
    pub fn letters(&self) -> impl Iterator<Item = u8> + use<'a> {
        self.flags.map(|flag| flag[0])
    }

    /// `q`: suppresses the expected reply. Errors are still reported.
    #[inline]
    pub fn quiet(&self) -> bool {
        self.has(b'q')
    }

    /// `O`: an opaque token to return unchanged, including its letter.
    #[inline]
    pub fn opaque(&self) -> Option<&'a [u8]> {
        self.flag(b'O')
    }

    /// `T`: the new expiration time.
    #[inline]
    pub fn exptime(&self) -> Option<i64> {
        self.token(b'T').and_then(parse_exptime)
    }

    /// `N`: on a miss, creates the item with this expiration time.
    #[inline]
    pub fn vivify(&self) -> Option<i64> {
        self.token(b'N').and_then(parse_exptime)
    }

    /// `R`: if the remaining TTL is below this, tells one client to refresh the item.
    #[inline]
    pub fn recache(&self) -> Option<i64> {
        self.token(b'R').and_then(parse_exptime)
    }

    /// `F`: the client flags, returned with the value; 0 by default.
    #[inline]
    pub fn client_flags(&self) -> u32 {
        self.token(b'F').and_then(parse_u32).unwrap_or(0)
    }

    /// `C`: the CAS version that the item must have.
    #[inline]
    pub fn cas(&self) -> Option<u64> {
        self.token(b'C').and_then(parse_u64)
    }

    /// `E`: the CAS version that the item gets if it is changed.
    #[inline]
    pub fn new_cas(&self) -> Option<u64> {
        self.token(b'E').and_then(parse_u64)
    }

    /// `J`: the initial value if `N` creates the item; 0 by default.
    #[inline]
    pub fn initial(&self) -> u64 {
        self.token(b'J').and_then(parse_u64).unwrap_or(0)
    }

    /// `D`: the amount to add or subtract; 1 by default.
    #[inline]
    pub fn delta(&self) -> u64 {
        self.token(b'D').and_then(parse_u64).unwrap_or(1)
    }

    /// `M`: the mode; 0 by default.
    #[inline]
    fn mode(&self) -> u8 {
        self.token(b'M').map_or(0, |token| token[0])
    }

    /// The token of a flag as written by the client.
    #[inline]
    fn flag(&self, letter: u8) -> Option<&'a [u8]> {
        let mut flags = self.flags;
        if self.has(letter) { flags.find(|flag| flag[0] == letter) } else { None }
    }

    #[inline]
    fn token(&self, letter: u8) -> Option<&'a [u8]> {
        self.flag(letter).map(|flag| &flag[1..])
    }

    /// Validates the flags after the key. An unknown or repeated flag is reported immediately; otherwise, all
    /// flags are checked and the last invalid one determines the error.
    #[inline]
    fn parse(key: &'a [u8], flags: Tokens<'a>) -> Result<Self, Fault> {
        let mut meta = Meta { key: WireKey::plain(key), flags, given: 0 };
        let mut verdict = Ok(());
        for flag in flags {
            let letter = flag[0];
            if letter >= 127 || meta.has(letter) {
                return Err(Fault::DuplicateFlag);
            }
            if !is_flag(letter) {
                return Err(Fault::InvalidFlag);
            }
            meta.given |= 1 << (letter - b'A');
            if letter == b'b' {
                match WireKey::encoded(key) {
                    Some(key) => meta.key = key,
                    None => verdict = Err(Fault::BadKeyEncoding),
                }
            } else if let Err(fault) = check(flag) {
                // An invalid `F` has no error message of its own.
                let said_before = verdict.is_err() && fault == Fault::BadFormat;
                verdict = if said_before { verdict } else { Err(fault) };
            }
        }
        verdict.map(|()| meta)
    }
}

/// Checks that a flag has its required token.
#[inline]
fn check(flag: &[u8]) -> Result<(), Fault> {
    let token = &flag[1..];
    let (is_right, fault) = match flag[0] {
        b'O' => (flag.len() <= MAX_OPAQUE, Fault::OpaqueTooLong),
        b'T' | b'N' | b'R' => (parse_exptime(token).is_some(), Fault::BadToken),
        b'C' | b'E' => (parse_u64(token).is_some(), Fault::BadToken),
        b'F' => (parse_u32(token).is_some(), Fault::BadFormat),
        b'J' => (parse_u64(token).is_some(), Fault::InvalidInitial),
        b'D' => (parse_u64(token).is_some(), Fault::InvalidMetaDelta),
        b'M' => (token.len() == 1, Fault::ModeLength),
        _ => return Ok(()),
    };
    if is_right { Ok(()) } else { Err(fault) }
}

/// Whether the flag exists. `P` and `L` are for proxies and are ignored here.
#[inline]
fn is_flag(letter: u8) -> bool {
    const FLAGS: u64 = {
        let (letters, mut bits, mut at) = (b"bcCDEfFhIJklLMNOPqRstTuvx", 0, 0);
        while at < letters.len() {
            bits |= 1 << (letters[at] - b'A');
            at += 1;
        }
        bits
    };
    let bit = letter.wrapping_sub(b'A');
    bit < 64 && FLAGS >> bit & 1 == 1
}

/// `mg <key> <flags>*`
#[inline]
pub(super) fn get(tokens: Tokens<'_>) -> Line<'_> {
    match key_and_flags(tokens).and_then(|(key, flags)| Meta::parse(key, flags)) {
        Ok(meta) => Line::Request(Request::MetaGet(meta)),
        Err(fault) => Line::refused(fault),
    }
}

/// `md <key> <flags>*`
pub(super) fn delete(tokens: Tokens<'_>) -> Line<'_> {
    match key_and_flags(tokens).and_then(|(key, flags)| Meta::parse(key, flags)) {
        Ok(meta) => Line::Request(Request::MetaDelete(meta)),
        Err(fault) => Line::refused(fault),
    }
}

/// `ma <key> <flags>*`
pub(super) fn arith(tokens: Tokens<'_>) -> Line<'_> {
    if tokens.is_empty() {
        return Line::refused(Fault::BadFormat);
    }
    let meta = match key_and_flags(tokens).and_then(|(key, flags)| Meta::parse(key, flags)) {
        Ok(meta) => meta,
        Err(Fault::OpaqueTooLong) => return Line::refused(Fault::OpaqueTooLong),
        // Unlike the other meta commands, `ma` does not say what is wrong.
        Err(_) => return Line::refused(Fault::InvalidOrDuplicateFlag),
    };
    match meta.mode() {
        0 | b'I' | b'+' => Line::Request(Request::MetaArith { meta, decr: false }),
        b'D' | b'-' => Line::Request(Request::MetaArith { meta, decr: true }),
        _ => Line::refused(Fault::InvalidArithMode),
    }
}

/// The key and the flags of a command without other arguments.
#[inline]
fn key_and_flags(mut tokens: Tokens<'_>) -> Result<(&[u8], Tokens<'_>), Fault> {
    let key = tokens.next().filter(|key| key.len() <= MAX_KEY).ok_or(Fault::BadFormat)?;
    if flags_fit(tokens, MAX_FLAGS) { Ok((key, tokens)) } else { Err(Fault::FlagsTooLong) }
}

/// Whether there are at most `most` flags. A short line is accepted without counting them.
#[inline]
fn flags_fit(flags: Tokens<'_>, most: usize) -> bool {
    flags.rest().len() <= most * 2 || flags.count() <= most
}

/// `ms <key> <datalen> <flags>*`
#[inline]
pub(super) fn set(mut tokens: Tokens<'_>) -> Line<'_> {
    let (Some(key), Some(len)) = (tokens.next(), tokens.next()) else {
        return Line::refused(Fault::BadFormat);
    };
    let Some(len) = block_len(len) else {
        return Line::refused(Fault::BadFormat);
    };
    let refused = |fault| Line::Refused { fault, noreply: false, block: Some(len) };
    if key.len() > MAX_KEY {
        return refused(Fault::BadFormat);
    }
    if !flags_fit(tokens, MAX_SET_FLAGS) {
        return refused(Fault::FlagsTooLong);
    }
    let meta = match Meta::parse(key, tokens) {
        Ok(meta) => meta,
        Err(fault) => return refused(fault),
    };
    let verb = match meta.mode() {
        0 | b'S' => Verb::Set,
        b'E' => Verb::Add,
        b'A' => Verb::Append,
        b'P' => Verb::Prepend,
        b'R' => Verb::Replace,
        _ => return refused(Fault::InvalidSetMode),
    };
    Line::Store { head: Head::Meta { meta, verb }, len }
}

/// `me <key> [b]`
pub(super) fn debug(mut tokens: Tokens<'_>) -> Line<'_> {
    let key = tokens.next().filter(|key| key.len() <= MAX_KEY);
    let key =
        if tokens.next() == Some(b"b") { key.and_then(WireKey::encoded) } else { key.map(WireKey::plain) };
    match key {
        Some(key) => Line::Request(Request::MetaDebug(key)),
        None => Line::refused(Fault::BadFormat),
    }
}

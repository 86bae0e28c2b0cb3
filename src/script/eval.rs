//! The cache of compiled scripts, by digest.
//!
//! Scripts loaded by EVAL are kept up to a number of [`KEPT`], then the least recently used one makes room;
//! those loaded by SCRIPT LOAD are kept for good.

use super::Vm;
use super::shebang::{ScriptFlags, script_flags};
use crate::text::number::hex_digits;
use hashbrown::HashMap;
use mlua::RegistryKey;
use std::cell::Cell;

/// Maximum number of scripts kept that were loaded only by EVAL.
const KEPT: usize = 500;
/// A SHA1 digest in lower-case hexadecimal digits.
pub type Digest = [u8; 40];

/// A compiled script.
pub struct Script {
    /// The flags declared by the script.
    pub flags: ScriptFlags,
    function: RegistryKey,
    source: Box<[u8]>,
    loaded: bool,
    /// The time of its last use, by [`Scripts::uses`].
    used: Cell<u64>,
}

/// All scripts and the virtual machine that runs them.
pub struct Scripts {
    vm: Vm,
    scripts: HashMap<Digest, Script>,
    /// How often any script has been used.
    uses: Cell<u64>,
    /// Number of scripts dropped to make room that the statistics do not include yet.
    pub evicted: u64,
}

impl Default for Scripts {
    fn default() -> Self {
        Scripts { vm: Vm::new(|_, _| Ok(())), scripts: HashMap::new(), uses: Cell::new(0), evicted: 0 }
    }
}

impl Scripts {
    /// Compiles and stores `source` and returns its digest. With `load`, the script is kept for good. An
    /// error is a compilation error.
    pub fn add(&mut self, source: &[u8], load: bool) -> Result<Digest, String> {
        let digest = digest(source);
        if let Some(script) = self.scripts.get_mut(&digest) {
            script.loaded |= load;
            return Ok(digest);
        }
        let (flags, start) = script_flags(source)?;
        let function = self
            .vm
            .compile(&source[start..], "@user_script")
            .and_then(|function| self.vm.keep(function))
            .map_err(|error| format!("ERR Error compiling script (new function): {error}"))?;
        // To compile a script takes longer than to look at all of them.
        let passing = || self.scripts.iter().filter(|(_, script)| !script.loaded);
        if !load && passing().count() >= KEPT {
            let oldest = passing().min_by_key(|(_, script)| script.used.get()).map(|(digest, _)| *digest);
            oldest.and_then(|digest| self.scripts.remove(&digest));
            self.evicted += 1;
        }
        let used = Cell::new(self.uses.get());
        self.scripts.insert(digest, Script { flags, function, source: source.into(), loaded: load, used });
        Ok(digest)
    }

    /// Finds a script by its digest, ignoring case, and notes that it is used.
    pub fn find(&self, digest: &[u8]) -> Option<(Digest, &Script)> {
        let mut key: Digest = digest.try_into().ok()?;
        key.make_ascii_lowercase();
        let script = self.scripts.get(&key)?;
        self.uses.set(self.uses.get() + 1);
        script.used.set(self.uses.get());
        Some((key, script))
    }

    /// The virtual machine.
    pub fn vm(&self) -> &Vm {
        &self.vm
    }

    /// Number of scripts.
    pub fn len(&self) -> usize {
        self.scripts.len()
    }

    /// Whether there are no scripts.
    pub fn is_empty(&self) -> bool {
        self.scripts.is_empty()
    }

    /// Total size of the sources in bytes.
    pub fn memory(&self) -> usize {
        self.scripts.values().map(|script| script.source.len() + size_of::<Script>()).sum()
    }
}

impl Script {
    /// The compiled function.
    pub fn function(&self) -> &RegistryKey {
        &self.function
    }

    /// The source code.
    pub fn source(&self) -> &[u8] {
        &self.source
    }
}

/// The SHA1 digest of `source`.
pub(crate) fn digest(source: &[u8]) -> Digest {
    use sha1::Digest as _;
    let bytes = sha1::Sha1::digest(source);
    let mut digits = [0; 40];
    digits.iter_mut().zip(hex_digits(&bytes)).for_each(|(to, digit)| *to = digit);
    digits
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Values held outside the virtual machine occupy a stack with 8,000 slots.
    #[test]
    fn there_may_be_any_number_of_scripts() {
        let mut scripts = Scripts::default();
        for number in 0..9000 {
            scripts.add(format!("return {number}").as_bytes(), true).expect("there is room");
        }
        assert_eq!(scripts.len(), 9000);
    }

    #[test]
    fn a_script_in_use_is_kept() {
        let mut scripts = Scripts::default();
        let hot = scripts.add(b"return 'hot'", false).expect("it compiles");
        for number in 0..2000 {
            scripts.add(format!("return {number}").as_bytes(), false).expect("it compiles");
            assert!(scripts.find(&hot).is_some(), "gone after {number} others");
        }
        assert_eq!((scripts.len(), scripts.evicted), (KEPT, 2001 - KEPT as u64));
    }

    /// All scripts had been used since the last one made room, and the one used last was dropped.
    #[test]
    fn the_script_used_longest_ago_makes_room() {
        let mut scripts = Scripts::default();
        let mut run = |number: usize| {
            let digest = scripts.add(format!("return {number}").as_bytes(), false).expect("it compiles");
            scripts.find(&digest).is_some()
        };
        assert!((0..KEPT).chain([0, KEPT]).all(&mut run));
        let known = |number: usize| scripts.find(&digest(format!("return {number}").as_bytes())).is_some();
        assert!(known(0) && !known(1) && known(2));
    }
}

//! The cache of compiled scripts, by digest.
//!
//! Scripts loaded by EVAL are kept up to a number of [`KEPT`], then the least recently used one makes room;
//! those loaded by SCRIPT LOAD are kept for good. Other machines compile copies, whose uses count for the original and
//! which end with it.

use super::shebang::{ScriptFlags, script_flags};
use super::{Compiled, Vm};
use hashbrown::HashMap;
use hashbrown::hash_map::Entry;
use shoal_base::text::number::hex_digits;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

/// Maximum number of scripts kept that were loaded only by EVAL.
const KEPT: usize = 500;
/// A SHA1 digest in lower-case hexadecimal digits.
pub type Digest = [u8; 40];

/// A compiled script.
pub struct Script {
    /// The flags declared by the script.
    pub flags: ScriptFlags,
    function: Compiled,
    source: Arc<Source>,
    is_copy: bool,
}

/// What a script shares with its copies.
pub struct Source {
    /// Its digest.
    name: String,
    text: Box<[u8]>,
    is_loaded: AtomicBool,
    is_dropped: AtomicBool,
    /// The time of its last use, by `uses`.
    used: AtomicU64,
    /// How often another script than the last has been used.
    uses: Arc<AtomicU64>,
}

impl Source {
    /// Notes a use; false if the script is gone. Most uses write nothing, as all workers would wait for that.
    #[inline]
    pub fn note_use(&self) -> bool {
        if !self.is_loaded.load(Relaxed) && self.used.load(Relaxed) != self.uses.load(Relaxed) {
            self.used.store(self.uses.fetch_add(1, Relaxed) + 1, Relaxed);
        }
        !self.is_dropped.load(Relaxed)
    }

    /// The flags that the script declares.
    pub fn flags(&self) -> ScriptFlags {
        script_flags(&self.text).expect("the script has been compiled").0
    }
}

/// Scripts and the virtual machine that runs them.
pub struct Scripts {
    vm: Vm,
    scripts: HashMap<Digest, Script>,
    uses: Arc<AtomicU64>,
    /// The number of copies at which those of dropped scripts are removed.
    sweep_at: usize,
    /// Number of scripts dropped to make room that the statistics do not include yet.
    pub evicted: u64,
}

impl Default for Scripts {
    fn default() -> Self {
        let vm = Vm::for_scripts();
        Scripts { vm, scripts: HashMap::new(), uses: Arc::default(), sweep_at: 0, evicted: 0 }
    }
}

impl Scripts {
    /// Compiles and stores `source` and returns its digest. With `load`, the script is kept for good. An
    /// error is a compilation error.
    pub fn add(&mut self, source: &[u8], load: bool) -> Result<Digest, String> {
        let digest = digest(source);
        if let Some(script) = self.scripts.get(&digest) {
            script.source.is_loaded.fetch_or(load, Relaxed);
            return Ok(digest);
        }
        let source = Source {
            name: String::from_utf8_lossy(&digest).into_owned(),
            text: source.into(),
            is_loaded: load.into(),
            is_dropped: false.into(),
            used: AtomicU64::new(self.uses.fetch_add(1, Relaxed) + 1),
            uses: Arc::clone(&self.uses),
        };
        let script = Script::compile(&self.vm, Arc::new(source), false)?;
        // To compile a script takes longer than to look at all of them.
        let passing = || self.scripts.iter().filter(|(_, script)| !script.source.is_loaded.load(Relaxed));
        if !load && passing().count() >= KEPT {
            let oldest = passing()
                .min_by_key(|(_, script)| script.source.used.load(Relaxed))
                .map(|(digest, _)| *digest);
            oldest.and_then(|digest| self.scripts.remove(&digest));
            self.evicted += 1;
        }
        self.scripts.insert(digest, script);
        Ok(digest)
    }

    /// Finds a script by its digest, ignoring case, and notes that it is used.
    pub fn find(&self, digest: &[u8]) -> Option<(Digest, &Script)> {
        let key = parse_digest(digest)?;
        Some((key, self.scripts.get(&key).filter(|script| script.source.note_use())?))
    }

    /// The copy of the script with `digest`, and its machine. If there is none, it is compiled from the `original`.
    #[inline]
    pub fn copy<E>(
        &mut self,
        digest: Digest,
        original: impl FnOnce() -> Result<Arc<Source>, E>,
        invalid: impl FnOnce(String) -> E,
    ) -> Result<(&Vm, &Script), E> {
        if self.scripts.len() > self.sweep_at {
            self.scripts.retain(|_, script| !script.source.is_dropped.load(Relaxed));
            self.sweep_at = self.scripts.len() * 3 / 2;
        }
        let script = match self.scripts.entry(digest) {
            Entry::Occupied(known) if known.get().source.note_use() => known.into_mut(),
            place => place.insert(Script::compile(&self.vm, original()?, true).map_err(invalid)?).into_mut(),
        };
        Ok((&self.vm, script))
    }

    /// The virtual machine.
    pub fn vm(&self) -> &Vm {
        &self.vm
    }

    /// Number of scripts.
    pub fn len(&self) -> usize {
        self.scripts.len()
    }

    /// Total size of the sources in bytes.
    pub fn memory(&self) -> usize {
        self.scripts.values().map(|script| script.source().len() + size_of::<Script>()).sum()
    }
}

impl Script {
    fn compile(vm: &Vm, source: Arc<Source>, is_copy: bool) -> Result<Script, String> {
        let (flags, start) = script_flags(&source.text)?;
        let function = vm
            .compile(&source.text[start..], "@user_script")
            .and_then(|function| vm.keep(function))
            .map_err(|error| format!("ERR Error compiling script (new function): {error}"))?;
        Ok(Script { flags, function, source, is_copy })
    }

    /// The compiled function.
    pub fn function(&self) -> &Compiled {
        &self.function
    }

    /// The source code.
    pub fn source(&self) -> &[u8] {
        &self.source.text
    }

    /// Its digest.
    pub fn name(&self) -> &str {
        &self.source.name
    }

    /// What a copy is made from.
    pub fn original(&self) -> Arc<Source> {
        Arc::clone(&self.source)
    }
}

impl Drop for Script {
    fn drop(&mut self) {
        if !self.is_copy {
            self.source.is_dropped.store(true, Relaxed);
        }
    }
}

/// A digest as a client gives it, in any case.
#[inline]
pub fn parse_digest(text: &[u8]) -> Option<Digest> {
    let mut digest: Digest = text.try_into().ok()?;
    digest.make_ascii_lowercase();
    Some(digest)
}

/// The SHA1 digest of `source`.
pub fn digest(source: &[u8]) -> Digest {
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

    /// This also holds if all scripts have been used since the last one made room.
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

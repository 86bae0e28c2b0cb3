//! The first line of a script or library: `#!lua name=<library> flags=<flag>,...`.

use shoal_base::text;

/// The flags declared by a script or function.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ScriptFlags {
    /// There is no shebang line, so the rules from before the introduction of flags apply.
    pub compatible: bool,
    /// The script does not write.
    pub no_writes: bool,
    /// The script may run when the memory limit is reached.
    pub allow_oom: bool,
    /// The script may run on a node with outdated data.
    pub allow_stale: bool,
    /// The script must not run in a cluster.
    pub no_cluster: bool,
    /// The script may use keys of several slots.
    pub allow_cross_slot: bool,
}

impl ScriptFlags {
    /// The names of the flags, as in FUNCTION LIST.
    pub fn names(self) -> impl Iterator<Item = &'static str> {
        let all = [
            (self.no_writes, "no-writes"),
            (self.allow_oom, "allow-oom"),
            (self.allow_stale, "allow-stale"),
            (self.no_cluster, "no-cluster"),
            (self.allow_cross_slot, "allow-cross-slot-keys"),
        ];
        all.into_iter().filter_map(|(set, name)| set.then_some(name))
    }

    /// Sets the flag `name`; returns false if it does not exist.
    pub(crate) fn set(&mut self, name: &str) -> bool {
        let flag = match name {
            "no-writes" => &mut self.no_writes,
            "allow-oom" => &mut self.allow_oom,
            "allow-stale" => &mut self.allow_stale,
            "no-cluster" => &mut self.no_cluster,
            "allow-cross-slot-keys" => &mut self.allow_cross_slot,
            _ => return false,
        };
        *flag = true;
        true
    }
}

/// The flags of a script and the offset of its code, which is the end of the first line if that is a shebang.
pub fn script_flags(source: &[u8]) -> Result<(ScriptFlags, usize), String> {
    if !source.starts_with(b"#!") {
        return Ok((ScriptFlags { compatible: true, ..ScriptFlags::default() }, 0));
    }
    let Some(end) = memchr::memchr(b'\n', source) else {
        return Err("ERR Invalid script shebang".to_string());
    };
    let mut parts =
        words(&source[..end]).ok_or_else(|| "ERR Invalid engine in script shebang".to_string())?.into_iter();
    let engine = parts.next().unwrap_or_default();
    if engine != "#!lua" {
        // In the words of both Redis 7 and Valkey 8.1.
        let name = engine.trim_start_matches("#!");
        return Err(format!(
            "ERR Unexpected engine in script shebang: {engine}. Could not find scripting engine '{name}'"
        ));
    }
    let mut flags = ScriptFlags::default();
    for part in parts {
        let Some(names) = part.strip_prefix("flags=") else {
            return Err(format!("ERR Unknown lua shebang option: {part}"));
        };
        for name in names.split(',').filter(|name| !name.is_empty()) {
            if !flags.set(name) {
                return Err(format!("ERR Unexpected flag in script shebang: {name}"));
            }
        }
    }
    Ok((flags, end))
}

/// The name of a library and the offset of its code.
pub fn library_name(source: &[u8]) -> Result<(String, usize), String> {
    if !source.starts_with(b"#!") {
        return Err("ERR Missing library metadata".to_string());
    }
    let Some(end) = memchr::memchr(b'\n', source) else {
        return Err("ERR Invalid library metadata".to_string());
    };
    let mut parts =
        words(&source[..end]).ok_or_else(|| "ERR Invalid library metadata".to_string())?.into_iter();
    let engine = parts.next().unwrap_or_default();
    let engine = engine.strip_prefix("#!").unwrap_or_default();
    let mut name = None;
    for part in parts {
        match part.split_once('=') {
            Some((key, value)) if key.eq_ignore_ascii_case("name") => {
                if name.replace(value.to_string()).is_some() {
                    return Err(
                        "ERR Invalid metadata value, name argument was given multiple times".to_string()
                    );
                }
            }
            _ => return Err(format!("ERR Invalid metadata value given: {part}")),
        }
    }
    let Some(name) = name else { return Err("ERR Library name was not given".to_string()) };
    if !is_name(&name) {
        return Err(
            "ERR Library names can only contain letters, numbers, or underscores(_) and must be at least one character long"
                .to_string(),
        );
    }
    if !engine.eq_ignore_ascii_case("lua") {
        return Err(format!("ERR Engine '{engine}' not found"));
    }
    Ok((name, end))
}

/// The words of the first line, which may be quoted; `None` if quotes are unbalanced.
fn words(line: &[u8]) -> Option<Vec<String>> {
    let words = text::words::split(line)?;
    Some(words.into_iter().map(|word| String::from_utf8_lossy(&word).into_owned()).collect())
}

/// Whether `name` is a valid name for a library or function.
pub(crate) fn is_name(name: &str) -> bool {
    !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
}

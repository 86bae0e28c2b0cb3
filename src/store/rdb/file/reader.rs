//! Reads a file from a stream, item by item.

use super::batch::{Batch, Frame, Key, no_memory};
use super::indexes::{self, SavedIndex};
use super::input::Input;
use super::{Cause, FileError, KEY_FIELD, Unknown, Version, opcode, quoted, unknown};
use crate::rdb::templates::Templates;
use crate::rdb::{Reader, kind, modules};
use crate::types::Limits;
use crate::value::TYPE_NAMES;
use shoal_base::memory::{self, For};
use std::cell::RefCell;
use std::io::BufRead;

/// A batch ends with the key that makes it this many bytes long.
const BATCH_BYTES: usize = 256 << 10;

/// A part of a file.
pub enum Item {
    /// A named field. Those that a reader does not know mean nothing.
    Aux {
        name: Vec<u8>,
        value: Vec<u8>,
    },
    /// The source of a function library.
    Library(Vec<u8>),
    /// The search indexes of Redis.
    Indexes(Vec<SavedIndex>),
    /// The name of a module whose own data, which belongs to no key, has been skipped.
    ModuleData(String),
    /// A key that has been skipped, by a reader that is [told to](FileReader::skipping_unknown).
    Skipped(Unknown),
    Keys(Batch),
    /// A key with a long value, from a reader that is [told to](FileReader::decode_beyond) decode these.
    Decoded(Key),
}

/// Reads a file, and leaves in the stream what follows it.
pub struct FileReader<R> {
    input: Input<R>,
    version: Version,
    /// The server and the version that the header names, if that is later than Shoal knows.
    later: Option<String>,
    verifies: bool,
    skips_unknown: bool,
    templates: Templates,
    /// The bytes of the keys that have been [spelled out](Frame::spelled_out) for the next batch.
    spelled_bytes: usize,
    /// The keys among the bytes that have been taken, and what is known of the next one.
    frames: Vec<Frame>,
    next: Frame,
    /// The item after those keys, if it has been read.
    waiting: Option<Item>,
    /// A longer value is decoded here, with these limits. Without limits it is refused.
    max_batched_bytes: usize,
    limits: Option<Limits>,
    /// Such a key that follows the others, and the bytes that had been taken of it.
    long: Option<(Frame, Vec<u8>)>,
    is_done: bool,
}

impl<R: BufRead> FileReader<R> {
    /// Reads the header.
    pub fn open(stream: R) -> Result<FileReader<R>, FileError> {
        let mut input = Input::new(stream);
        let (version, later) =
            version_of(&input.array()?).ok_or(FileError { offset: 0, cause: Cause::NotRdb })?;
        Ok(FileReader {
            input,
            version,
            later,
            verifies: true,
            skips_unknown: false,
            templates: Templates::default(),
            spelled_bytes: 0,
            frames: Vec::new(),
            next: Frame::default(),
            waiting: None,
            max_batched_bytes: usize::MAX,
            limits: None,
            long: None,
            is_done: false,
        })
    }

    /// Says whether it `verifies` the checksum.
    pub fn verifying(self, verifies: bool) -> FileReader<R> {
        FileReader { verifies, ..self }
    }

    /// Says whether it `skips` the values that Shoal cannot hold. They are errors otherwise.
    pub fn skipping_unknown(self, skips: bool) -> FileReader<R> {
        FileReader { skips_unknown: skips, ..self }
    }

    /// Has values of more than `bytes` decoded as they are read, from the next item on.
    pub fn decode_beyond(&mut self, bytes: usize, limits: Limits) {
        self.max_batched_bytes = bytes;
        self.limits = Some(limits);
    }

    /// [`FileReader::next`], which fails at a value that the free memory cannot hold in its encoded form, with so many `copies`.
    pub fn next_that_fits(&mut self, copies: usize) -> Result<Option<Item>, FileError> {
        // The batch doubles as it grows, and its old buffer is there meanwhile.
        self.max_batched_bytes = (memory::room(For::Work) / (3 + copies)).max(BATCH_BYTES);
        self.next()
    }

    /// The next item if it is a named field. This reads no key, which may be large.
    pub fn next_field(&mut self) -> Result<Option<Item>, FileError> {
        if self.input.peek()? == opcode::AUX { self.item() } else { Ok(None) }
    }

    /// The number of bytes read so far.
    pub fn offset(&self) -> u64 {
        self.input.offset()
    }

    /// The next item; `None` at the end of the file, once the checksum has proved right.
    pub fn next(&mut self) -> Result<Option<Item>, FileError> {
        while self.waiting.is_none() && !self.is_done {
            if self.long.is_some() && !self.frames.is_empty() {
                break;
            }
            if let Some((frame, taken)) = self.long.take() {
                self.waiting = self.decode_long(&frame, &taken)?.map(Item::Decoded);
                continue;
            }
            let is_at_end = self.input.peek()? == opcode::END;
            if !self.frames.is_empty()
                && (is_at_end || self.input.taken.len() + self.spelled_bytes >= BATCH_BYTES)
            {
                break;
            }
            if self.frames.is_empty() && self.input.taken.len() >= BATCH_BYTES {
                self.input.hand_over(0);
            }
            self.waiting = self.item()?;
        }
        if self.frames.is_empty() {
            return Ok(self.waiting.take());
        }
        self.spelled_bytes = 0;
        let (start, frames) = (self.input.start, std::mem::take(&mut self.frames));
        let bytes = self.input.hand_over(self.input.taken.len().min(BATCH_BYTES) * 9 / 8);
        Ok(Some(Item::Keys(Batch { version: self.version, start, bytes, frames })))
    }

    /// Decodes the key that begins with the bytes that have been `taken`, and goes on in the stream.
    fn decode_long(&mut self, frame: &Frame, mut taken: &[u8]) -> Result<Option<Key>, FileError> {
        self.input.hand_over(0);
        let offset = self.input.offset();
        let Some(limits) = &self.limits else { return Err(no_memory(offset, taken)) };
        let mut failure = None;
        let pass = RefCell::new(|buffer: &mut [u8]| {
            self.input.pass(&mut taken, buffer).map_err(|error| failure = Some(error)).is_ok()
        });
        let stream = |buffer: &mut [u8]| pass.borrow_mut()(buffer);
        let key = frame.decode(self.version, offset, Reader::of_stream(&stream), limits);
        failure.map_or(key, Err)
    }

    /// Reads an opcode or a key; returns it if it is an item by itself.
    fn item(&mut self) -> Result<Option<Item>, FileError> {
        let input = &mut self.input;
        match input.byte()? {
            opcode::END => self.end()?,
            opcode::DATABASE => self.next.db = usize::try_from(input.length()?).unwrap_or(usize::MAX),
            opcode::EXPIRY_S => {
                self.next.expires_at = Some(i64::from(u32::from_le_bytes(input.array()?)) * 1000)
            }
            opcode::EXPIRY_MS => {
                let at_ms = i64::from_le_bytes(input.array()?);
                self.next.expires_at = (at_ms != -1).then_some(at_ms.max(0));
            }
            opcode::IDLE => self.next.access.idle_s = Some(input.length()?),
            opcode::FREQUENCY => self.next.access.frequency = Some(input.byte()?),
            opcode::TABLE_SIZES => input.lengths(2)?,
            opcode::SLOT_SIZES => input.lengths(3)?,
            opcode::AUX => match (input.text()?, input.text()?) {
                (name, value) if name == KEY_FIELD => self.next.field = value.into(),
                (name, value) => return Ok(Some(Item::Aux { name, value })),
            },
            opcode::LIBRARY => return Ok(Some(Item::Library(input.text()?))),
            opcode::LIBRARY_EARLY => {
                let (name, engine) = (input.text()?, input.text()?);
                if input.length()? != 0 {
                    input.string()?;
                }
                let body = input.text()?;
                let source = [&b"#!"[..], &engine, b" name=", &name, b"\n", &body].concat();
                return Ok(Some(Item::Library(source)));
            }
            opcode::MODULE_DATA => {
                let (id, at) = (input.length()?, input.taken.len());
                input.module_data()?;
                if id == indexes::ID
                    && let Some(all) = indexes::read(&input.taken[at..])
                {
                    return Ok(Some(Item::Indexes(all)));
                }
                let name = unknown::module_name(id);
                // The values of the types that Shoal has are complete without it.
                return Ok((!TYPE_NAMES.contains(&&*name)).then_some(Item::ModuleData(name)));
            }
            opcode::VENDOR if self.version.is_valkey() => {
                input.string()?;
                input.repeated(|slots| slots.lengths(2))?;
            }
            opcode::VENDOR => {
                return Err(input.error(Cause::Unsupported("a module has attached data to a key".into())));
            }
            opcode::TEMPLATE if self.version.is_redis_from(Version::REDIS_NEWEST) => {
                let (id, at) = (input.length()?, input.taken.len());
                input.repeated(Input::string)?;
                if !self.templates.add(id, &input.taken[at..]) {
                    return Err(input.corrupt("two templates of hashes have the same id"));
                }
            }
            code @ opcode::LOWEST.. => {
                let cause = self.not_known(format!("it has the unknown opcode {code}"));
                return Err(FileError { offset: self.offset() - 1, cause });
            }
            kind @ (kind::TEMPLATE_PACK_BY_ID | kind::TEMPLATE_BY_ID)
                if self.version.is_redis_from(Version::REDIS_NEWEST) =>
            {
                self.template_hash(kind)?;
            }
            kind => return self.key(kind),
        }
        Ok(None)
    }

    /// The cause for `what` Shoal does not know. That is a fault of the file, unless it has a later version.
    fn not_known(&self, what: String) -> Cause {
        match &self.later {
            Some(version) => Cause::Unsupported(format!("the file is of {version}, and {what}")),
            None => Cause::Corrupt(what),
        }
    }

    /// Where the key begins whose type has just been taken, and what the items before it have said.
    fn begin_key(&mut self) -> (usize, Frame) {
        let next = Frame { db: self.next.db, ..Frame::default() };
        (self.input.taken.len() - 1, std::mem::replace(&mut self.next, next))
    }

    /// Reads a hash that names its template. It is never decoded from the stream, as the id may lie within a compressed string.
    fn template_hash(&mut self, kind: u8) -> Result<(), FileError> {
        let ((at, frame), input) = (self.begin_key(), &mut self.input);
        input.string()?;
        if self.limits.is_none() {
            input.max_taken = input.taken.len().saturating_add(self.max_batched_bytes / 2);
        }
        let strings =
            if kind == kind::TEMPLATE_BY_ID { self.templates.len_of(input.length()?) } else { Some(1) };
        let taken = (0..strings.unwrap_or(0)).try_for_each(|_| input.string());
        input.max_taken = usize::MAX;
        let (offset, bytes) = (input.start + at as u64, &input.taken[at..]);
        if let Err(FileError { cause: Cause::TooLong, .. }) = taken {
            return Err(no_memory(offset, bytes));
        }
        taken?;
        let Some(spelled_out) = self.templates.spell_out(bytes) else {
            let key = quoted(&Reader::new(&bytes[1..]).string().unwrap_or_default());
            return Err(FileError {
                offset,
                cause: Cause::Corrupt(format!("the hash {key} has no valid template")),
            });
        };
        self.spelled_bytes += spelled_out.len();
        self.frames.push(Frame {
            at,
            end: input.taken.len(),
            spelled_out: Some(spelled_out.into()),
            ..frame
        });
        Ok(())
    }

    fn key(&mut self, kind: u8) -> Result<Option<Item>, FileError> {
        let ((at, frame), input) = (self.begin_key(), &mut self.input);
        let db = frame.db;
        input.string()?;
        let module = matches!(kind, kind::MODULE | kind::MODULE_EARLY).then(|| input.length()).transpose()?;
        input.max_taken = input.taken.len().saturating_add(self.max_batched_bytes);
        let is_held = match module {
            Some(id) if kind == kind::MODULE && modules::is_known(id) => input.module_data().map(|()| true),
            Some(_) => Ok(false),
            None => input.value(kind, self.version),
        };
        input.max_taken = usize::MAX;
        if let Err(FileError { cause: Cause::TooLong, .. }) = is_held {
            self.long = Some((frame, input.taken.split_off(at)));
            return Ok(None);
        }
        if is_held? {
            self.frames.push(Frame { at, end: input.taken.len(), ..frame });
            return Ok(None);
        }
        let key = Reader::new(&input.taken[at + 1..]).string().unwrap_or_default().into_owned();
        let offset = input.start + at as u64;
        let failed = |cause| Err(FileError { offset, cause });
        let name = match (kind, module.map(unknown::module_name)) {
            (kind::MODULE, Some(name)) => name,
            (kind::ARRAY, _) if self.version.is_redis_from(Version::REDIS_ARRAYS) => unknown::ARRAY.into(),
            // Only the module knows where such a value ends.
            (_, Some(name)) => {
                let early = Unknown { db, key, kind: name };
                return failed(Cause::Unsupported(early.to_string()));
            }
            _ => return failed(self.not_known(format!("key {} has the unknown type {kind}", quoted(&key)))),
        };
        let unknown = Unknown { db, key, kind: name };
        if !self.skips_unknown {
            return failed(Cause::Unknown(unknown));
        }
        if kind == kind::MODULE { self.input.module_data() } else { self.input.sparse_array() }?;
        Ok(Some(Item::Skipped(unknown)))
    }

    fn end(&mut self) -> Result<(), FileError> {
        if self.version.0 >= Version::CHECKED.0 {
            let (actual, offset) = (self.input.checksum(), self.offset());
            let stated = u64::from_le_bytes(self.input.array()?);
            if stated != 0 && stated != actual && self.verifies {
                return Err(FileError { offset, cause: Cause::Checksum });
            }
        }
        self.is_done = true;
        Ok(())
    }
}

/// The version as which a file with this `header` is read, and the name of its own if that is later.
fn version_of(header: &[u8; 9]) -> Option<(Version, Option<String>)> {
    let (server, digits, oldest, newest) =
        match (header.strip_prefix(b"REDIS"), header.strip_prefix(b"VALKEY")) {
            (Some(digits), _) => ("Redis", digits, 1, Version::REDIS_NEWEST.0),
            (_, Some(digits)) => ("Valkey", digits, Version::VALKEY_FIELDS.0, Version::VALKEY_FIELDS.0),
            _ => return None,
        };
    let digit =
        |number: u16, digit: &u8| digit.is_ascii_digit().then(|| number * 10 + u16::from(digit - b'0'));
    let version = digits.iter().try_fold(0, digit).filter(|version| *version >= oldest)?;
    Some((
        Version(version.min(newest)),
        (version > newest).then(|| format!("{server}'s RDB version {version}")),
    ))
}

//! HyperLogLog: estimates the number of distinct elements to within about 0.8 % in at most 12 KiB.
//!
//! A sketch is an ordinary string value with exactly the layout of Redis, so GET, DUMP and copies of it are
//! interchangeable:
//!
//! ```text
//! "HYLL" | encoding u8 (0 dense, 1 sparse) | 3 bytes | cached count u64 LE, top bit set: stale | registers
//! dense    16384 registers of 6 bits, four to three bytes, low bits first
//! sparse   00xxxxxx           x+1 registers at zero
//!          01xxxxxx yyyyyyyy  xy+1 registers at zero
//!          1vvvvvxx           x+1 registers at v+1
//! ```
//!
//! The low 14 bits of an element's hash select a register. The register stores the longest run of zeros seen
//! in the other 50 bits, plus one. A sketch starts sparse and is converted to dense for good when it exceeds
//! a size limit or a register exceeds 32. The estimator is Ertl's (arXiv:1702.01284).
//!
//! The size limit is configurable and passed in by the callers.
//!
//! Invariant: the same additions in the same order produce the same bytes as in Redis. Untrusted bytes (a
//! client may SET or RESTORE anything) that are not a valid sketch return [`Corrupted`] and never cause a
//! panic.

mod bulk;
#[cfg(test)]
mod tests;

/// Number of registers of a sketch.
pub const REGISTERS: usize = 1 << INDEX_BITS;
/// Bytes of a dense sketch.
pub(crate) const DENSE_BYTES: usize = HEADER + REGISTERS * REGISTER_BITS / 8;

const INDEX_BITS: u32 = 14;
/// Number of hash bits in which the run of zeros is counted.
const RUN_BITS: u32 = 64 - INDEX_BITS;
const REGISTER_BITS: usize = 6;
const HEADER: usize = 16;
const MAGIC: &[u8] = b"HYLL";
const ENCODING_AT: usize = 4;
const CACHE_AT: usize = 8;
/// Offset of the byte of the cached count whose top bit marks the count as stale.
const STALE_AT: usize = 15;
const STALE: u8 = 0x80;
/// The largest register value and the longest run of equal registers that a sparse opcode can represent.
const SPARSE_MAX_VALUE: u8 = 32;
const SPARSE_MAX_RUN: usize = 4;
const ZERO_MAX_RUN: usize = 64;

/// The encoding of a sketch's registers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Encoding {
    /// Six bits for each register.
    Dense,
    /// Runs of equal registers.
    Sparse,
}

impl Encoding {
    /// The name that PFDEBUG ENCODING returns.
    pub fn name(self) -> &'static str {
        match self {
            Encoding::Dense => "dense",
            Encoding::Sparse => "sparse",
        }
    }
}

/// The registers of a sketch are invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Corrupted;

/// A sketch without elements.
pub fn empty() -> Vec<u8> {
    let mut hll = vec![0; HEADER];
    hll[..MAGIC.len()].copy_from_slice(MAGIC);
    hll[ENCODING_AT] = 1;
    hll.extend(opcode(0, REGISTERS).0);
    hll
}

/// The encoding of a sketch; `None` if `bytes` have no valid header. The registers of a sparse sketch may
/// still be corrupted.
pub fn encoding(bytes: &[u8]) -> Option<Encoding> {
    if bytes.len() < HEADER || !bytes.starts_with(MAGIC) {
        return None;
    }
    match bytes[ENCODING_AT] {
        0 if bytes.len() == DENSE_BYTES => Some(Encoding::Dense),
        1 => Some(Encoding::Sparse),
        _ => None,
    }
}

/// Adds `element`; returns whether a register, and so possibly the count, has changed. A sparse sketch that
/// would exceed `sparse_max_bytes`, including the header, is converted to dense.
pub fn add(hll: &mut Vec<u8>, element: &[u8], sparse_max_bytes: usize) -> Result<bool, Corrupted> {
    let (index, value) = place(element);
    raise(hll, Cursor::START, index, value, sparse_max_bytes)
}

/// The count cached by [`cache_count`], unless the sketch has changed since.
pub fn cached_count(hll: &[u8]) -> Option<u64> {
    let bytes = hll.get(CACHE_AT..HEADER)?.try_into().ok()?;
    let count = u64::from_le_bytes(bytes);
    (bytes[STALE_AT - CACHE_AT] & STALE == 0).then_some(count)
}

/// Stores `count` in the sketch.
pub fn cache_count(hll: &mut [u8], count: u64) {
    hll[CACHE_AT..HEADER].copy_from_slice(&count.to_le_bytes());
}

/// Marks the cached count as stale. [`add`] does this for a sparse sketch it changes; commands that may have
/// changed a dense sketch, or have created one, must call this function.
pub fn invalidate_count(hll: &mut [u8]) {
    hll[STALE_AT] |= STALE;
}

/// Computes the estimated number of distinct elements from the registers.
pub fn count(hll: &[u8]) -> Result<u64, Corrupted> {
    let mut histogram = [0u32; 1 << REGISTER_BITS];
    match encoding(hll).ok_or(Corrupted)? {
        Encoding::Dense => {
            let mut union = Union::default();
            union.merge(hll)?;
            return Ok(union.count());
        }
        Encoding::Sparse => for_each_run(hll, |run| histogram[usize::from(run.value)] += run.len as u32)?,
    }
    Ok(estimate(&histogram))
}

/// Converts a sparse sketch to dense and keeps its cached count; returns whether it was sparse.
pub fn to_dense(hll: &mut Vec<u8>) -> Result<bool, Corrupted> {
    if encoding(hll).ok_or(Corrupted)? == Encoding::Dense {
        return Ok(false);
    }
    let mut dense = vec![0; DENSE_BYTES];
    dense[..HEADER].copy_from_slice(&hll[..HEADER]);
    dense[ENCODING_AT] = 0;
    let mut index = 0;
    for_each_run(hll, |run| {
        if run.value > 0 {
            for i in index..index + run.len {
                set_dense_register(&mut dense[HEADER..], i, run.value);
            }
        }
        index += run.len;
    })?;
    *hll = dense;
    Ok(true)
}

/// The opcodes of a sparse sketch as text, in the format of PFDEBUG DECODE: `z:1 v:3,2 Z:16381`. `None` for a
/// dense sketch.
pub fn decode(hll: &[u8]) -> Option<String> {
    if encoding(hll)? != Encoding::Sparse {
        return None;
    }
    let mut words = Vec::new();
    let mut at = HEADER;
    while let Some(op) = Opcode::read(hll, at) {
        words.push(match (op.value, op.bytes) {
            (0, 1) => format!("z:{}", op.run),
            (0, _) => format!("Z:{}", op.run),
            (value, _) => format!("v:{value},{}", op.run),
        });
        at += op.bytes;
    }
    Some(words.join(" "))
}

/// The registers of a union of sketches, one byte each.
pub struct Union {
    registers: Box<[u8]>,
    any_dense: bool,
}

impl Default for Union {
    fn default() -> Self {
        Self { registers: vec![0; REGISTERS].into_boxed_slice(), any_dense: false }
    }
}

impl Union {
    /// Merges a sketch into the union.
    pub fn merge(&mut self, hll: &[u8]) -> Result<(), Corrupted> {
        match encoding(hll).ok_or(Corrupted)? {
            Encoding::Dense => {
                self.any_dense = true;
                bulk::merge(&mut self.registers, &hll[HEADER..]);
                Ok(())
            }
            Encoding::Sparse => {
                let mut index = 0;
                for_each_run(hll, |run| {
                    if run.value > 0 {
                        for own in &mut self.registers[index..index + run.len] {
                            *own = run.value.max(*own);
                        }
                    }
                    index += run.len;
                })
            }
        }
    }

    /// The estimated number of distinct elements of the union.
    pub fn count(&self) -> u64 {
        estimate(&bulk::histogram(&self.registers))
    }

    /// The registers above zero, with their indexes. In a sparse sketch these are few, so eight registers are
    /// skipped at a time.
    fn raised(&self) -> impl Iterator<Item = (usize, u8)> {
        let groups = self.registers.as_chunks::<8>().0.iter().enumerate();
        let raised = groups.filter(|(_, group)| **group != [0; 8]);
        let registers = raised.flat_map(|(nth, group)| (nth * 8..).zip(*group));
        registers.filter(|(_, value)| *value > 0)
    }

    /// The values of all registers, at most 63.
    pub fn registers(&self) -> &[u8] {
        &self.registers
    }

    /// Raises the registers of `hll` to those of the union, as PFMERGE does with its destination, and marks
    /// its count as stale. The result is dense if any merged sketch was, or if it cannot be sparse.
    pub fn store(&self, hll: &mut Vec<u8>, sparse_max_bytes: usize) -> Result<(), Corrupted> {
        if self.any_dense {
            to_dense(hll)?;
            let mut registers = self.registers.clone();
            bulk::merge(&mut registers, &hll[HEADER..]);
            bulk::pack(&mut hll[HEADER..], &registers);
        } else {
            let mut cursor = Cursor::START;
            for (index, value) in self.raised() {
                if encoding(hll) == Some(Encoding::Sparse) {
                    cursor.approach(hll, index);
                }
                raise(hll, cursor, index, value, sparse_max_bytes)?;
            }
        }
        invalidate_count(hll);
        Ok(())
    }
}

/// The register that an element selects and the value it requires, 1 to 51.
fn place(element: &[u8]) -> (usize, u8) {
    let hash = crate::murmur::murmur64(element, 0xadc8_3b19);
    // The extra bit limits the run to fifty zeros.
    let run = (hash >> INDEX_BITS | 1 << RUN_BITS).trailing_zeros();
    (hash as usize & (REGISTERS - 1), run as u8 + 1)
}

/// Raises a register to `value`; returns whether it was lower. A sparse sketch is searched `from` there on.
fn raise(
    hll: &mut Vec<u8>,
    from: Cursor,
    index: usize,
    value: u8,
    sparse_max_bytes: usize,
) -> Result<bool, Corrupted> {
    if encoding(hll).ok_or(Corrupted)? == Encoding::Sparse {
        if let Some(changed) = raise_sparse(hll, from, index, value, sparse_max_bytes)? {
            return Ok(changed);
        }
        to_dense(hll)?;
    }
    let registers = &mut hll[HEADER..];
    let changed = dense_register(registers, index) < value;
    if changed {
        set_dense_register(registers, index, value);
    }
    Ok(changed)
}

/// [`raise`] for a sparse sketch; `None` if it must be converted to dense first.
fn raise_sparse(
    hll: &mut Vec<u8>,
    from: Cursor,
    index: usize,
    value: u8,
    sparse_max_bytes: usize,
) -> Result<Option<bool>, Corrupted> {
    if value > SPARSE_MAX_VALUE {
        return Ok(None);
    }
    let (op, Cursor { at, first, previous }) = find(hll, from, index)?;
    if op.value >= value {
        return Ok(Some(false));
    }
    // The opcode is split into the part before the register, the register, and the part after it.
    let (mut split, mut split_len) = ([0; 6], 0);
    for (value, run) in [(op.value, index - first), (value, 1), (op.value, first + op.run - 1 - index)] {
        let (bytes, len) = opcode(value, run);
        split[split_len..][..2].copy_from_slice(&bytes);
        split_len += len;
    }
    let (len, new_len) = (hll.len(), hll.len() + split_len - op.bytes);
    if new_len > len.max(sparse_max_bytes) {
        return Ok(None);
    }
    hll.extend_from_slice(&split);
    hll.copy_within(at + op.bytes..len, at + split_len);
    hll[at..][..split_len].copy_from_slice(&split[..split_len]);
    hll.truncate(new_len);
    join_neighbours(hll, previous.unwrap_or(HEADER));
    invalidate_count(hll);
    Ok(Some(true))
}

/// Merges equal runs among the few opcodes from `at` on, which a change may have produced.
fn join_neighbours(hll: &mut Vec<u8>, mut at: usize) {
    // Redis checks five opcodes, counting a merged pair again, and the bytes must be the same.
    for _ in 0..5 {
        let Some(op) = Opcode::read(hll, at) else { return };
        if op.value > 0
            && let Some(next) = Opcode::read(hll, at + 1)
            && next.value == op.value
            && op.run + next.run <= SPARSE_MAX_RUN
        {
            hll[at] = value_opcode(op.value, op.run + next.run);
            hll.remove(at + 1);
            continue;
        }
        at += op.bytes;
    }
}

/// One opcode of a sparse sketch.
struct Opcode {
    /// The value of the registers.
    value: u8,
    /// Number of registers, at least one.
    run: usize,
    /// Size of the opcode in bytes.
    bytes: usize,
}

impl Opcode {
    /// Reads the opcode at `at`; `None` at the end, or if the second byte of a two-byte opcode is missing.
    fn read(hll: &[u8], at: usize) -> Option<Opcode> {
        let first = *hll.get(at)?;
        let low_bits = usize::from(first & 0x3f);
        Some(match first >> 6 {
            0 => Opcode { value: 0, run: low_bits + 1, bytes: 1 },
            1 => Opcode { value: 0, run: (low_bits << 8 | usize::from(*hll.get(at + 1)?)) + 1, bytes: 2 },
            _ => Opcode { value: (first >> 2 & 0x1f) + 1, run: usize::from(first & 3) + 1, bytes: 1 },
        })
    }
}

fn value_opcode(value: u8, run: usize) -> u8 {
    0x80 | (value - 1) << 2 | (run - 1) as u8
}

/// The opcode of a run, and how many of these bytes it has: none if the run is empty.
#[inline]
fn opcode(value: u8, run: usize) -> ([u8; 2], usize) {
    match (value, run) {
        (_, 0) => ([0; 2], 0),
        (1.., _) => ([value_opcode(value, run), 0], 1),
        (0, ..=ZERO_MAX_RUN) => ([(run - 1) as u8, 0], 1),
        (0, _) => ((0x4000 | (run - 1) as u16).to_be_bytes(), 2),
    }
}

/// The position of an opcode in a sparse sketch.
#[derive(Clone, Copy)]
struct Cursor {
    /// Offset of the opcode.
    at: usize,
    /// Index of the opcode's first register.
    first: usize,
    /// Offset of the previous opcode.
    previous: Option<usize>,
}

impl Cursor {
    const START: Cursor = Cursor { at: HEADER, first: 0, previous: None };

    /// The position after `op`, which is the opcode at this one.
    #[inline]
    fn after(self, op: &Opcode) -> Cursor {
        Cursor { at: self.at + op.bytes, first: self.first + op.run, previous: Some(self.at) }
    }

    /// Advances to the opcode before that of register `index`: the last one that stays in place if the register is raised.
    fn approach(&mut self, hll: &[u8], index: usize) {
        // The last change may have joined the register to this opcode.
        if Opcode::read(hll, self.at).is_some_and(|op| index < self.first + op.run) {
            *self = Cursor::START;
        }
        let mut next = *self;
        while let Some(op) = Opcode::read(hll, next.at).filter(|op| next.first + op.run <= index) {
            *self = next;
            next = next.after(&op);
        }
    }
}

/// The opcode of register `index`, which is not before `cursor`, and its position.
fn find(hll: &[u8], mut cursor: Cursor, index: usize) -> Result<(Opcode, Cursor), Corrupted> {
    loop {
        let op = Opcode::read(hll, cursor.at).ok_or(Corrupted)?;
        if index < cursor.first + op.run {
            return Ok((op, cursor));
        }
        cursor = cursor.after(&op);
    }
}

/// A run of equal registers.
struct Run {
    value: u8,
    len: usize,
}

/// Calls `each` for the runs of a sparse sketch, which never exceed the number of registers. Returns
/// `Corrupted` at the end if registers are missing.
fn for_each_run(hll: &[u8], mut each: impl FnMut(Run)) -> Result<(), Corrupted> {
    let (mut at, mut index) = (HEADER, 0);
    while let Some(op) = Opcode::read(hll, at) {
        if index + op.run > REGISTERS {
            return Err(Corrupted);
        }
        each(Run { value: op.value, len: op.run });
        index += op.run;
        at += op.bytes;
    }
    if index == REGISTERS && at == hll.len() { Ok(()) } else { Err(Corrupted) }
}

fn dense_register(registers: &[u8], index: usize) -> u8 {
    let [a, b, c] = registers.as_chunks::<3>().0[index / 4];
    (u32::from_le_bytes([a, b, c, 0]) >> (index % 4 * REGISTER_BITS)) as u8 & 0x3f
}

fn set_dense_register(registers: &mut [u8], index: usize, value: u8) {
    let group = &mut registers.as_chunks_mut::<3>().0[index / 4];
    let shift = index % 4 * REGISTER_BITS;
    let bits = u32::from_le_bytes([group[0], group[1], group[2], 0]);
    let [a, b, c, _] = (bits & !(0x3f << shift) | u32::from(value) << shift).to_le_bytes();
    *group = [a, b, c];
}

/// Ertl's estimate from the number of registers with each value.
fn estimate(histogram: &[u32; 1 << REGISTER_BITS]) -> u64 {
    /// 1 / (2 ln 2)
    const ALPHA: f64 = 0.721_347_520_444_481_7;
    let registers = REGISTERS as f64;
    let share = |n: u32| f64::from(n) / registers;

    let full = histogram[RUN_BITS as usize + 1];
    let mut z = registers * tau((registers - f64::from(full)) / registers);
    for &n in histogram[1..=RUN_BITS as usize].iter().rev() {
        z = (z + f64::from(n)) * 0.5;
    }
    z += registers * sigma(share(histogram[0]));
    (ALPHA * registers * registers / z).round() as u64
}

fn sigma(mut x: f64) -> f64 {
    if x == 1.0 {
        return f64::INFINITY;
    }
    let (mut y, mut z) = (1.0, x);
    loop {
        x *= x;
        let before = z;
        z += x * y;
        y += y;
        if z == before {
            return z;
        }
    }
}

fn tau(mut x: f64) -> f64 {
    if x == 0.0 || x == 1.0 {
        return 0.0;
    }
    let (mut y, mut z) = (1.0, 1.0 - x);
    loop {
        x = x.sqrt();
        let before = z;
        y *= 0.5;
        z -= (1.0 - x) * (1.0 - x) * y;
        if z == before {
            return z / 3.0;
        }
    }
}

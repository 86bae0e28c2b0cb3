//! `struct`: packs numbers and strings into bytes according to a format, and unpacks them.

use super::stack::{Outcome, Plain, Stack, bad_argument, define_plain};
use mlua::{Lua, Result, Table};
use smallvec::SmallVec;

/// Maximum size of an integer in bytes.
const MAX_INTEGER: usize = 32;
/// The alignment set by `!` without a number.
const MAX_ALIGN: usize = 8;

/// Creates the table `struct`.
pub fn table(lua: &Lua) -> Result<Table> {
    let table = lua.create_table()?;
    define_plain(lua, &table, "pack", |stack| {
        let packed = pack(stack)?;
        stack.push(Plain::Text(&packed))?;
        Ok(1)
    })?;
    define_plain(lua, &table, "unpack", |stack| {
        let format: SmallVec<u8, 32> = stack.text(1, "unpack")?.into();
        let data: SmallVec<u8, 64> = stack.text(2, "unpack")?.into();
        let from = match stack.get(3) {
            Plain::Nil => 1.0,
            _ => stack.number(3, "unpack")?,
        };
        if from < 1.0 {
            return Err(bad_argument(3, "unpack", "offset must be 1 or greater"));
        }
        let before = stack.len();
        // What is not a number becomes an offset far behind the data.
        let next = unpack(stack, &format, &data, (from as usize).wrapping_sub(1))?;
        stack.push(Plain::Number(next as f64 + 1.0))?;
        Ok(stack.len() - before)
    })?;
    define_plain(lua, &table, "size", |stack| {
        let size = size(stack.text(1, "size")?)?;
        stack.push(Plain::Number(size as f64))?;
        Ok(1)
    })?;
    Ok(table)
}

/// A format string being parsed.
struct Layout<'a> {
    rest: &'a [u8],
    function: &'static str,
    little: bool,
    align: usize,
}

impl<'a> Layout<'a> {
    fn new(format: &'a [u8], function: &'static str) -> Self {
        Layout { rest: format, function, little: cfg!(target_endian = "little"), align: 1 }
    }

    /// The next item and its size, after applying the options that precede it.
    fn next(&mut self) -> Outcome<Option<(u8, usize)>> {
        while let [option, rest @ ..] = self.rest {
            self.rest = rest;
            let size = match option {
                b'b' | b'B' | b'x' => 1,
                b'h' | b'H' => 2,
                b'l' | b'L' | b'T' | b'd' => 8,
                b'f' => 4,
                b'c' => self.number()?.unwrap_or(1),
                b's' => 0,
                b'i' | b'I' => {
                    let size = self.number()?.unwrap_or(4);
                    if size > MAX_INTEGER {
                        let text = format!("integral size {size} is larger than limit of {MAX_INTEGER}");
                        return Err(text);
                    }
                    size
                }
                b' ' => continue,
                b'<' | b'>' => {
                    self.little = *option == b'<';
                    continue;
                }
                b'!' => {
                    let align = self.number()?.unwrap_or(MAX_ALIGN);
                    if !align.is_power_of_two() {
                        return Err(format!("alignment {align} is not a power of 2"));
                    }
                    self.align = align;
                    continue;
                }
                other => {
                    let problem = format!("invalid format option '{}'", char::from(*other));
                    return Err(bad_argument(1, self.function, &problem));
                }
            };
            return Ok(Some((*option, size)));
        }
        Ok(None)
    }

    fn number(&mut self) -> Outcome<Option<usize>> {
        let mut number: Option<i32> = None;
        while let [digit @ b'0'..=b'9', rest @ ..] = self.rest {
            let tens = number.unwrap_or(0).checked_mul(10);
            let next = tens.and_then(|tens| tens.checked_add(i32::from(digit - b'0')));
            number = Some(next.ok_or("integral size overflow")?);
            self.rest = rest;
        }
        Ok(number.map(|number| number as usize))
    }

    /// Number of padding bytes before an item of `size` bytes at `at`.
    fn padding(&self, at: usize, option: u8, size: usize) -> usize {
        let align = size.min(self.align);
        if option == b'c' || align <= 1 {
            return 0;
        }
        (align - (at & (align - 1))) & (align - 1)
    }
}

/// Packs the arguments after the first, which is the format.
fn pack(stack: &mut Stack) -> Outcome<Vec<u8>> {
    stack.text(1, "pack")?;
    // The library marks the end of the arguments, which error messages reveal.
    stack.push(Plain::Nil)?;
    let mut layout = Layout::new(stack.text(1, "pack")?, "pack");
    let mut out = Vec::new();
    let mut at = 2;
    while let Some((option, size)) = layout.next()? {
        let padding = layout.padding(out.len(), option, size);
        stack.grow(&mut out, padding)?;
        out.resize(out.len() + padding, 0);
        match option {
            b'x' => out.push(0),
            b'f' => {
                let bytes = (stack.number(at, "pack")? as f32).to_le_bytes();
                append(&mut out, &bytes, layout.little);
                at += 1;
            }
            b'd' => {
                let bytes = stack.number(at, "pack")?.to_le_bytes();
                append(&mut out, &bytes, layout.little);
                at += 1;
            }
            b'c' | b's' => {
                let text = stack.text(at, "pack")?;
                let size = if size == 0 { text.len() } else { size };
                if text.len() < size {
                    return Err(bad_argument(at + 1, "pack", "string too short"));
                }
                stack.grow(&mut out, size)?;
                out.extend_from_slice(&text[..size]);
                if option == b's' {
                    out.push(0);
                }
                at += 1;
            }
            _ => {
                let value = stack.number(at, "pack")?;
                let bits = if value < 0.0 { value as i64 as u64 } else { value as u64 };
                let mut bytes = [0; MAX_INTEGER];
                bytes[..8].copy_from_slice(&bits.to_le_bytes());
                append(&mut out, &bytes[..size], layout.little);
                at += 1;
            }
        }
    }
    Ok(out)
}

fn append(out: &mut Vec<u8>, little_endian: &[u8], little: bool) {
    if little {
        out.extend_from_slice(little_endian);
    } else {
        out.extend(little_endian.iter().rev().copied());
    }
}

/// Pushes the values in `data` from the offset `at` on; returns the offset after them.
fn unpack(stack: &mut Stack, format: &[u8], data: &[u8], mut at: usize) -> Outcome<usize> {
    let mut layout = Layout::new(format, "unpack");
    let before = stack.len();
    let too_short = || bad_argument(2, "unpack", "data string too short");
    while let Some((option, mut size)) = layout.next()? {
        at = at.saturating_add(layout.padding(at, option, size));
        if size > data.len() || at > data.len() - size {
            return Err(too_short());
        }
        // The bytes of a number, little-endian.
        let mut bytes = [0; MAX_INTEGER];
        if !matches!(option, b'c' | b's') {
            bytes[..size].copy_from_slice(&data[at..at + size]);
            if !layout.little {
                bytes[..size].reverse();
            }
        }
        match option {
            b'x' => {}
            b'f' => {
                let [a, b, c, d, ..] = bytes;
                stack.push(Plain::Number(f32::from_le_bytes([a, b, c, d]).into()))?;
            }
            b'd' => {
                let [a, b, c, d, e, f, g, h, ..] = bytes;
                stack.push(Plain::Number(f64::from_le_bytes([a, b, c, d, e, f, g, h])))?;
            }
            b'c' => {
                if size == 0 {
                    let wanted = match stack.get(-1) {
                        Plain::Number(wanted) if stack.len() > before => wanted,
                        _ => return Err("format 'c0' needs a previous size".to_string()),
                    };
                    stack.pop(1);
                    size = wanted.max(0.0) as usize;
                    if wanted < 0.0 || size > data.len() || at > data.len() - size {
                        return Err(too_short());
                    }
                }
                stack.push(Plain::Text(&data[at..at + size]))?;
            }
            b's' => {
                let end =
                    memchr::memchr(0, &data[at..]).ok_or_else(|| "unfinished string in data".to_string())?;
                stack.push(Plain::Text(&data[at..at + end]))?;
                size = end + 1;
            }
            _ => {
                let [a, b, c, d, e, f, g, h, ..] = bytes;
                let mut value = u64::from_le_bytes([a, b, c, d, e, f, g, h]);
                let number = if option.is_ascii_lowercase() {
                    if (1..8).contains(&size) && value >> (size * 8 - 1) & 1 == 1 {
                        value |= !0 << (size * 8);
                    }
                    value as i64 as f64
                } else {
                    value as f64
                };
                stack.push(Plain::Number(number))?;
            }
        }
        at += size;
    }
    Ok(at)
}

fn size(format: &[u8]) -> Outcome<usize> {
    let mut layout = Layout::new(format, "size");
    let mut total: usize = 0;
    while let Some((option, size)) = layout.next()? {
        match (option, size) {
            (b's', _) => return Err(bad_argument(1, "size", "option 's' has no fixed size")),
            (b'c', 0) => return Err(bad_argument(1, "size", "option 'c0' has no fixed size")),
            _ => {}
        }
        total = total.saturating_add(layout.padding(total, option, size)).saturating_add(size);
    }
    Ok(total)
}

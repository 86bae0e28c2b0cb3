//! `cmsgpack`: MessagePack for scripts.

use super::stack::{Outcome, Plain, Stack, define_plain};
use mlua::{Lua, Result, Table};
use std::ffi::c_int;

/// Tables nested more deeply than this are packed as nil.
const MAX_NESTING: usize = 16;

/// Creates the table `cmsgpack`.
pub fn table(lua: &Lua) -> Result<Table> {
    let table = lua.create_table()?;
    define_plain(lua, &table, "pack", |stack| {
        let count = stack.len();
        if count == 0 {
            return Err("bad argument #0 to 'pack' (MessagePack pack needs input.)".to_string());
        }
        let mut out = Vec::new();
        for at in 1..=count {
            stack.copy(at)?;
            pack(stack, 0, &mut out)?;
            stack.pop(1);
        }
        stack.push(Plain::Text(&out))?;
        Ok(1)
    })?;
    define_plain(lua, &table, "unpack", |stack| unpack_some(stack, "unpack", 0, 0))?;
    define_plain(lua, &table, "unpack_one", |stack| {
        let offset = integer(stack, 2, "unpack_one", Some(0))?;
        unpack_some(stack, "unpack_one", 1, offset)
    })?;
    define_plain(lua, &table, "unpack_limit", |stack| {
        let limit = integer(stack, 2, "unpack_limit", None)?;
        let offset = integer(stack, 3, "unpack_limit", Some(0))?;
        unpack_some(stack, "unpack_limit", limit, offset)
    })?;
    table.raw_set("_NAME", "cmsgpack")?;
    table.raw_set("_VERSION", "lua-cmsgpack 0.4.0")?;
    table.raw_set("_DESCRIPTION", "MessagePack C implementation for Lua")?;
    table.raw_set("_COPYRIGHT", "")?;
    Ok(table)
}

fn integer(stack: &Stack, at: c_int, function: &str, default: Option<i64>) -> Outcome<i64> {
    match (stack.get(at), default) {
        (Plain::Nil, Some(default)) => Ok(default),
        _ => Ok(stack.number(at, function)? as i64),
    }
}

/// Packs the value on top of the stack.
fn pack(stack: &mut Stack, level: usize, out: &mut Vec<u8>) -> Outcome<()> {
    stack.grow(out, 0)?;
    match stack.get(-1) {
        Plain::Text(text) => {
            stack.grow(out, text.len())?;
            match text.len() {
                len @ 0..32 => out.push(0xa0 | len as u8),
                len @ 32..=0xff => out.extend_from_slice(&[0xd9, len as u8]),
                len => head(0xda, len, out),
            }
            out.extend_from_slice(text);
        }
        Plain::Boolean(yes) => out.push(if yes { 0xc3 } else { 0xc2 }),
        Plain::Number(number) if is_integer(number) => pack_integer(number as i64, out),
        Plain::Number(number) => {
            let short = number as f32;
            if f64::from(short) == number {
                out.push(0xca);
                out.extend_from_slice(&short.to_be_bytes());
            } else {
                out.push(0xcb);
                out.extend_from_slice(&number.to_be_bytes());
            }
        }
        Plain::Table if level < MAX_NESTING => pack_table(stack, level, out)?,
        _ => out.push(0xc0),
    }
    Ok(())
}

fn is_integer(number: f64) -> bool {
    number.fract() == 0.0 && (-9_223_372_036_854_775_808.0..9_223_372_036_854_775_808.0).contains(&number)
}

/// Writes the header of a string, array or map that is too long for the short forms: 16 bits of length, or 32
/// with the next type code.
fn head(code: u8, len: usize, out: &mut Vec<u8>) {
    if let Ok(len) = u16::try_from(len) {
        out.push(code);
        out.extend_from_slice(&len.to_be_bytes());
    } else {
        out.push(code + 1);
        out.extend_from_slice(&(len as u32).to_be_bytes());
    }
}

fn pack_integer(number: i64, out: &mut Vec<u8>) {
    match number {
        0..=0x7f => out.push(number as u8),
        0x80..=0xff => out.extend_from_slice(&[0xcc, number as u8]),
        0x100..=0xffff => {
            out.push(0xcd);
            out.extend_from_slice(&(number as u16).to_be_bytes());
        }
        0x1_0000..=0xffff_ffff => {
            out.push(0xce);
            out.extend_from_slice(&(number as u32).to_be_bytes());
        }
        0x1_0000_0000.. => {
            out.push(0xcf);
            out.extend_from_slice(&number.to_be_bytes());
        }
        -32..0 => out.push(number as u8),
        -0x80..-32 => out.extend_from_slice(&[0xd0, number as u8]),
        -0x8000..-0x80 => {
            out.push(0xd1);
            out.extend_from_slice(&(number as i16).to_be_bytes());
        }
        -0x8000_0000..-0x8000 => {
            out.push(0xd2);
            out.extend_from_slice(&(number as i32).to_be_bytes());
        }
        _ => {
            out.push(0xd3);
            out.extend_from_slice(&number.to_be_bytes());
        }
    }
}

fn pack_table(stack: &mut Stack, level: usize, out: &mut Vec<u8>) -> Outcome<()> {
    let (mut count, mut max, mut is_array) = (0usize, 0i64, true);
    stack.each_field(|stack| {
        count += 1;
        match stack.get(-2) {
            Plain::Number(index) if index > 0.0 && is_integer(index) => max = max.max(index as i64),
            _ => is_array = false,
        }
        Ok(())
    })?;
    if is_array && max as usize == count {
        match count {
            0..16 => out.push(0x90 | count as u8),
            _ => head(0xdc, count, out),
        }
        for index in 1..=count {
            stack.push_element(index)?;
            pack(stack, level + 1, out)?;
            stack.pop(1);
        }
        return Ok(());
    }
    match count {
        0..16 => out.push(0x80 | count as u8),
        _ => head(0xde, count, out),
    }
    stack.each_field(|stack| {
        stack.copy(-2)?;
        pack(stack, level + 1, out)?;
        stack.pop(1);
        pack(stack, level + 1, out)
    })
}

/// Unpacks up to `limit` values starting at `offset` of the first argument and returns the end offset before
/// them; if both are 0, unpacks all values.
fn unpack_some(stack: &mut Stack, function: &str, limit: i64, offset: i64) -> Outcome<c_int> {
    let text = stack.copy_text(1, function)?;
    if offset < 0 || limit < 0 {
        let text = format!("Invalid request to unpack with offset of {offset} and limit of {}.", text.len());
        return Err(text);
    }
    if offset > text.len() as i64 {
        let text = format!("Start offset {offset} greater than input length {}.", text.len());
        return Err(text);
    }
    let all = limit == 0 && offset == 0;
    let limit = if all { i64::MAX } else { limit };
    let before = stack.len();
    if !all {
        // Replaced by the end offset.
        stack.push(Plain::Nil)?;
    }
    let mut cursor = Cursor { stack, rest: &text[offset as usize..] };
    let mut count = 0;
    while !cursor.rest.is_empty() && count < limit {
        cursor.value(0)?;
        count += 1;
    }
    let left = cursor.rest.len();
    if !all {
        let end = if left == 0 { -1.0 } else { (text.len() - left) as f64 };
        stack.push(Plain::Number(end))?;
        stack.replace(before + 1);
    }
    Ok(stack.len() - before)
}

/// Input nested more deeply than this is rejected.
const MAX_DEPTH: usize = 1000;

struct Cursor<'a> {
    stack: &'a mut Stack,
    rest: &'a [u8],
}

impl<'a> Cursor<'a> {
    fn take(&mut self, len: usize) -> Outcome<&'a [u8]> {
        let Some((taken, rest)) = self.rest.split_at_checked(len) else {
            return Err("Missing bytes in input.".to_string());
        };
        self.rest = rest;
        Ok(taken)
    }

    /// Reads an unsigned integer of `len` bytes.
    fn number(&mut self, len: usize) -> Outcome<u64> {
        Ok(self.take(len)?.iter().fold(0, |sum, &byte| sum << 8 | u64::from(byte)))
    }

    fn text(&mut self, len: usize) -> Outcome<()> {
        let text = self.take(len)?;
        self.stack.push(Plain::Text(text))
    }

    fn array(&mut self, len: usize, depth: usize) -> Outcome<()> {
        self.stack.push(Plain::Table)?;
        for index in 1..=len {
            self.stack.push(Plain::Number(index as f64))?;
            self.value(depth + 1)?;
            self.stack.set_field()?;
        }
        Ok(())
    }

    fn map(&mut self, len: usize, depth: usize) -> Outcome<()> {
        self.stack.push(Plain::Table)?;
        for _ in 0..len {
            self.value(depth + 1)?;
            self.value(depth + 1)?;
            self.stack.set_field()?;
        }
        Ok(())
    }

    /// Reads the next value and pushes it.
    fn value(&mut self, depth: usize) -> Outcome<()> {
        if depth > MAX_DEPTH {
            return Err("Bad data format in input.".to_string());
        }
        let code = self.number(1)? as u8;
        let value = match code {
            0..0x80 => Plain::Number(code.into()),
            0x80..0x90 => return self.map((code & 15).into(), depth),
            0x90..0xa0 => return self.array((code & 15).into(), depth),
            0xa0..0xc0 => return self.text((code & 31).into()),
            0xc0 => Plain::Nil,
            0xc2 => Plain::Boolean(false),
            0xc3 => Plain::Boolean(true),
            0xc4 | 0xd9 => {
                let len = self.number(1)?;
                return self.text(len as usize);
            }
            0xc5 | 0xda => {
                let len = self.number(2)?;
                return self.text(len as usize);
            }
            0xc6 | 0xdb => {
                let len = self.number(4)?;
                return self.text(len as usize);
            }
            0xca => Plain::Number(f32::from_bits(self.number(4)? as u32).into()),
            0xcb => Plain::Number(f64::from_bits(self.number(8)?)),
            0xcc => Plain::Number(self.number(1)? as f64),
            0xcd => Plain::Number(self.number(2)? as f64),
            0xce => Plain::Number(self.number(4)? as f64),
            0xcf => Plain::Number(self.number(8)? as f64),
            0xd0 => Plain::Number((self.number(1)? as i8).into()),
            0xd1 => Plain::Number((self.number(2)? as i16).into()),
            0xd2 => Plain::Number((self.number(4)? as i32).into()),
            0xd3 => Plain::Number(self.number(8)? as i64 as f64),
            0xdc => {
                let len = self.number(2)?;
                return self.array(len as usize, depth);
            }
            0xdd => {
                let len = self.number(4)?;
                return self.array(len as usize, depth);
            }
            0xde => {
                let len = self.number(2)?;
                return self.map(len as usize, depth);
            }
            0xdf => {
                let len = self.number(4)?;
                return self.map(len as usize, depth);
            }
            0xe0.. => Plain::Number((code as i8).into()),
            0xc1 | 0xc7..=0xc9 | 0xd4..=0xd8 => return Err("Bad data format in input.".to_string()),
        };
        self.stack.push(value)
    }
}

//! Finds all commands that a script can call, from its bytecode, and which of their arguments are elements of `KEYS`.
//!
//! It follows every branch, and keeps what is known of each register. A script reaches commands only through the global `redis`. So the
//! search is complete unless `redis` or `redis.call` *escapes*: into a table, an upvalue or another function. `KEYS` must not escape
//! either, or it could be changed. In doubt, the search fails.

use super::bytecode::{self, Instruction, Prototype, op};
use super::host::Argument;
use hashbrown::HashMap;

/// The search gives up after this many instructions.
const MAX_STEPS: usize = 10_000;
/// How many arguments stand for a list of unknown length. That covers each place in a group, such as key, path and value.
const REPEATS: usize = 4;
/// A longer constant counts as unknown, so that it is not copied for each call.
const MAX_TEXT_BYTES: usize = 64;
/// Operands from here on name constants.
const FIRST_CONSTANT: usize = 256;
/// The globals through which no other global can be reached.
const HARMLESS: &str =
    "ARGV assert bit cjson cmsgpack error math next pcall select string struct table tonumber tostring type";

/// What is known of a register.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Value {
    /// Nothing, except that it may escape.
    Other,
    /// An element of `KEYS`, or nil.
    Key,
    Constant(u32),
    /// `pairs` or `ipairs`.
    Pairs,
    /// The iterator that one of these has returned.
    Next,
    Unpack,
    Keys,
    Redis,
    /// `redis.call` or `redis.pcall`.
    Call,
    /// One of the last three on some branches, and something else on others.
    Mixed,
}

impl Value {
    fn may_escape(self) -> bool {
        !matches!(self, Value::Keys | Value::Redis | Value::Call | Value::Mixed)
    }

    /// What is known where two branches meet.
    fn join(self, other: Value) -> Value {
        match self {
            _ if self == other => self,
            _ if self.may_escape() && other.may_escape() => Value::Other,
            _ => Value::Mixed,
        }
    }

    fn of_global(name: &[u8]) -> Option<Value> {
        match name {
            b"KEYS" => Some(Value::Keys),
            b"redis" | b"server" => Some(Value::Redis),
            b"pairs" | b"ipairs" => Some(Value::Pairs),
            b"unpack" => Some(Value::Unpack),
            _ => HARMLESS.split(' ').any(|harmless| harmless.as_bytes() == name).then_some(Value::Other),
        }
    }
}

/// The result of an operation whose `operands` escape, as they do into any function or metamethod.
fn result_of(operands: &[Value]) -> Option<Value> {
    operands.iter().all(|value| value.may_escape()).then_some(Value::Other)
}

/// Whether the script in `chunk` certainly calls only commands that `accepts` accepts.
pub(super) fn are_all(chunk: &[u8], accepts: &dyn Fn(&[Argument]) -> bool) -> bool {
    let mut steps_left = MAX_STEPS;
    let mut passes = |function| Search { function, accepts }.run(&mut steps_left).is_some();
    bytecode::functions(chunk)
        .is_some_and(|all| all.into_iter().all(|function| !function.has_upvalues && passes(function)))
}

/// The search of one function. Its methods return `None` if it fails.
struct Search<'a> {
    function: Prototype<'a>,
    accepts: &'a dyn Fn(&[Argument]) -> bool,
}

impl Search<'_> {
    fn run(&self, steps_left: &mut usize) -> Option<()> {
        let mut known: HashMap<usize, Vec<Value>> = HashMap::new();
        let mut pending = vec![(0, vec![Value::Other; self.function.registers])];
        while let Some((at, mut registers)) = pending.pop() {
            *steps_left = steps_left.checked_sub(1)?;
            if let Some(earlier) = known.get(&at) {
                for (register, earlier) in registers.iter_mut().zip(earlier) {
                    *register = register.join(*earlier);
                }
                if registers == *earlier {
                    continue;
                }
            }
            known.insert(at, registers.clone());
            let instruction = self.function.instruction(at)?;
            self.apply(at, instruction, &mut registers)?;
            let next: &[usize] = match instruction.op {
                op::RETURN => &[],
                op::JUMP | op::FOR_PREPARE => &[instruction.target(at)],
                op::FOR_LOOP => &[at + 1, instruction.target(at)],
                op::EQUAL..=op::TEST_SET | op::ITERATE => &[at + 2, at + 1],
                op::LOAD_BOOLEAN if instruction.c != 0 => &[at + 2],
                _ => &[at + 1],
            };
            for next in next {
                // It assigns only on the branch that does not skip an instruction, which comes last.
                if instruction.op == op::TEST_SET && *next == at + 1 {
                    registers[instruction.a] = registers[instruction.b];
                }
                pending.push((*next, registers.clone()));
            }
        }
        Some(())
    }

    /// Changes the `registers` as the `instruction` `at` this index does.
    fn apply(&self, at: usize, instruction: Instruction, registers: &mut [Value]) -> Option<()> {
        let Instruction { a, b, c, .. } = instruction;
        let operand = |index: usize| match index.checked_sub(FIRST_CONSTANT) {
            Some(constant) => Value::Constant(constant as u32),
            None => registers[index],
        };
        // A list of unknown length ends with the results of the previous instruction.
        let end = |fixed| if b == 0 { Some(self.function.instruction(at - 1)?.a + 1) } else { Some(fixed) };
        match instruction.op {
            op::MOVE => registers[a] = registers[b],
            op::LOAD_CONSTANT => registers[a] = Value::Constant(instruction.wide() as u32),
            op::LOAD_BOOLEAN | op::NEW_TABLE | op::NOT | op::LENGTH | op::CLOSURE => {
                registers[a] = Value::Other
            }
            op::LOAD_NIL => registers[a..=b].fill(Value::Other),
            op::GET_GLOBAL => registers[a] = Value::of_global(self.function.texts[instruction.wide()]?)?,
            op::GET_TABLE => {
                registers[a] = match (registers[b], self.argument(operand(c))) {
                    (Value::Keys, _) => Value::Key,
                    (Value::Redis, Argument::Text(b"call" | b"pcall")) => Value::Call,
                    (Value::Redis, Argument::Text(_)) => Value::Other,
                    (table, _) => result_of(&[table, operand(c)])?,
                }
            }
            op::SET_TABLE => _ = result_of(&[registers[a], operand(b), operand(c)])?,
            op::METHOD => {
                let method = result_of(&[registers[b]])?;
                registers[a..a + 2].fill(method);
            }
            op::ADD..=op::POWER => registers[a] = result_of(&[operand(b), operand(c)])?,
            op::NEGATE => registers[a] = result_of(&[registers[b]])?,
            op::CONCAT => registers[a] = result_of(&registers[b..=c])?,
            op::EQUAL..=op::AT_MOST => _ = result_of(&[operand(b), operand(c)])?,
            op::JUMP | op::TEST | op::TEST_SET => {}
            // Its second result is `KEYS`, which would be overlooked in a list of unknown length.
            op::CALL if b == 2 && c != 0 && registers[a..a + 2] == [Value::Pairs, Value::Keys] => {
                registers[a] = Value::Next;
                registers[a + 2..].fill(Value::Other);
            }
            op::CALL | op::TAIL_CALL => self.call(&mut registers[a..], end(a + b)? - a, b == 0)?,
            op::RETURN => _ = result_of(&registers[a..end((a + b).saturating_sub(1))?])?,
            op::FOR_PREPARE | op::FOR_LOOP => registers[a..a + 4].fill(Value::Other),
            op::ITERATE => {
                let is_over_keys = registers[a..a + 2] == [Value::Next, Value::Keys];
                let element = if is_over_keys { Value::Key } else { result_of(&registers[a..a + 3])? };
                registers[a + 2..].fill(Value::Other);
                registers[a + 4] = element;
            }
            op::SET_LIST if c != 0 => _ = result_of(&registers[a..end(a + b + 1)?])?,
            op::VARARG => registers[a..a + b.saturating_sub(1).max(1)].fill(Value::Other),
            _ => return None,
        }
        Some(())
    }

    /// Calls the first of the `registers` with the others up to `len`. If the call `is_open`, the last stands for any number of values.
    fn call(&self, registers: &mut [Value], len: usize, is_open: bool) -> Option<()> {
        match registers[..len] {
            [Value::Unpack, Value::Keys, ..] => registers.fill(Value::Key),
            [Value::Call, ref values @ ..] => {
                let mut arguments = Vec::from_iter(values.iter().map(|value| self.argument(*value)));
                if is_open {
                    arguments.extend([*arguments.last()?; REPEATS - 1]);
                }
                registers.fill((self.accepts)(&arguments).then_some(Value::Other)?);
            }
            _ => registers.fill(result_of(&registers[..len])?),
        }
        Some(())
    }

    fn argument(&self, value: Value) -> Argument<'_> {
        match value {
            Value::Key => Argument::Key,
            Value::Constant(index) => self.function.texts[index as usize]
                .filter(|text| text.len() <= MAX_TEXT_BYTES)
                .map_or(Argument::Other, Argument::Text),
            _ => Argument::Other,
        }
    }
}

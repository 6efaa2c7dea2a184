//! Finds the lines of a script whose calls all discard their results (rule 68).
//!
//! It reads the bytecode of Lua 5.1, which `ldump.c` writes and `lopcodes.h` defines. A running
//! script reveals only the line of a call, so one call that keeps its result excludes its line.

use std::collections::BTreeMap;

/// The signature, version 5.1, the official format, the byte order, and the sizes of `int`,
/// `size_t`, an instruction and a floating-point number.
const HEADER: [u8; 12] = {
    let is_little_endian = cfg!(target_endian = "little") as u8;
    [0x1b, b'L', b'u', b'a', 0x51, 0, is_little_endian, 4, size_of::<usize>() as u8, 4, 8, 0]
};

const OP_CALL: u32 = 28;
const OP_TAILCALL: u32 = 29;
const OP_TFORLOOP: u32 = 33;
const OP_SETLIST: u32 = 34;

#[derive(Debug, Default, PartialEq)]
pub struct StatementLines {
    /// Ascending.
    lines: Vec<usize>,
}

impl StatementLines {
    /// Bytecode of any other form has no such line.
    pub fn of(bytecode: &[u8]) -> StatementLines {
        let mut calls = BTreeMap::new();
        let read = bytecode
            .strip_prefix(&HEADER)
            .map(BytecodeReader)
            .and_then(|mut reader| reader.function(&mut calls).filter(|()| reader.0.is_empty()));
        calls.retain(|_, discards| *discards && read.is_some());
        StatementLines { lines: calls.into_keys().collect() }
    }

    pub fn contains(&self, line: usize) -> bool {
        self.lines.binary_search(&line).is_ok()
    }
}

struct BytecodeReader<'a>(&'a [u8]);

impl<'a> BytecodeReader<'a> {
    /// Notes for each line with calls whether all of them discard their results. The compiler
    /// limits the depth of nested functions to 200.
    fn function(&mut self, calls: &mut BTreeMap<usize, bool>) -> Option<()> {
        self.string()?;
        // Its first and last line, and four counts.
        self.bytes(12)?;
        let code = self.words()?;
        for _ in 0..self.count()? {
            match self.bytes(1)? {
                [0] => {}
                [1] => self.bytes(1).map(drop)?,
                [3] => self.bytes(8).map(drop)?,
                [4] => self.string()?,
                _ => return None,
            }
        }
        (0..self.count()?).try_for_each(|_| self.function(calls))?;
        let lines = self.words().filter(|lines| lines.len() == code.len())?;
        // The names of the local variables with their scopes, and those of the upvalues.
        (0..self.count()?).try_for_each(|_| self.string().and(self.bytes(8).map(drop)))?;
        (0..self.count()?).try_for_each(|_| self.string())?;

        let mut instructions = code.iter().zip(lines);
        while let Some((&instruction, &line)) = instructions.next() {
            let instruction = u32::from_ne_bytes(instruction);
            let (opcode, operand_c) = (instruction & 0x3f, instruction >> 14 & 0x1ff);
            match opcode {
                // C is the number of results plus one.
                OP_CALL | OP_TAILCALL | OP_TFORLOOP => {
                    let line = u32::from_ne_bytes(line) as usize;
                    *calls.entry(line).or_insert(true) &= opcode == OP_CALL && operand_c == 1;
                }
                // The next word is an operand.
                OP_SETLIST if operand_c == 0 => instructions.next().map(drop)?,
                _ => {}
            }
        }
        Some(())
    }

    fn bytes(&mut self, length: usize) -> Option<&'a [u8]> {
        self.0.split_off(..length)
    }

    fn count(&mut self) -> Option<usize> {
        Some(u32::from_ne_bytes(*self.bytes(4)?.first_chunk()?) as usize)
    }

    fn words(&mut self) -> Option<&'a [[u8; 4]]> {
        let length = self.count()?.checked_mul(4)?;
        Some(self.bytes(length)?.as_chunks().0)
    }

    fn string(&mut self) -> Option<()> {
        let length = usize::from_ne_bytes(*self.bytes(size_of::<usize>())?.first_chunk()?);
        self.bytes(length).map(drop)
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a line counts only if no call on it can use a result.
    //! Method: one script with each form of a call, whose comments name the expected lines.

    use super::super::compile::compile;
    use super::*;

    const SCRIPT: &str = "local call, on = redis.call, true
        call('set', 'a', 1.5) -- statement
        call('set', 'a', 1); redis.pcall('incr', 'a') -- statement
        call('set', 'a', call('get', 'b'))
        local kept = call('get', 'a')
        call('get', 'a'); kept = call('get', 'a')
        call('hset', 'h', -- statement
            'field', call('get', 'a'))
        if call('get', 'a') then call('del', 'a') end
        for value in call, 'get', 'a' do call('del', 'a') end
        local function nested(...)
            call('del', ...) -- statement
            local list = { call('get', 'a'), nil, on == false }
            return call('get', 'a')
        end
        call('del', 'a') return call('get', 'a')";

    #[test]
    fn only_lines_without_a_used_result_are_statements() {
        let compiled = compile(SCRIPT.as_bytes(), None).expect("it is valid");
        let marked = (1..).zip(SCRIPT.lines()).filter(|(_, line)| line.ends_with("-- statement"));
        assert_eq!(compiled.statements.lines, Vec::from_iter(marked.map(|(number, _)| number)));
        for length in 0..compiled.bytecode.len() {
            assert_eq!(StatementLines::of(&compiled.bytecode[..length]).lines, []);
        }
    }
}

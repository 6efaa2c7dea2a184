//! What clients send: commands as arrays of strings, or as lines that a person types.
//!
//! A general reader of Redis's protocol does not fit here: it takes no typed lines, nests without a
//! limit, and begins again with every piece of a command that arrives. `tests` has one beside it.

use bytes::{Buf, Bytes, BytesMut};

/// A command: its name and its arguments, never empty.
pub type Command = Vec<Bytes>;

/// What a client sent.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Received {
    Command(Command),
    /// One of its words was longer than any may be, and was not kept.
    TooLong,
}

/// The most words of a command, as in Redis.
const WORDS_MAX: usize = 1 << 20;

/// A longer word is no mistake of a value's size.
const SKIPPED_BYTES_MAX: usize = 512 << 20;

/// The longest line, whether typed or the head of a string.
const LINE_BYTES_MAX: usize = 64 << 10;

/// What a client may send before it has given the password.
const WORDS_MAX_STRANGER: usize = 10;
const WORD_BYTES_MAX_STRANGER: usize = 16 << 10;

/// The client does not speak the protocol, or sends more than is taken. Its connection closes after
/// these words.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Fault(pub String);

/// How much a client may send.
#[derive(Clone, Copy, Debug)]
pub struct Sizes {
    /// The longest string.
    pub word_bytes_max: usize,
    /// The longest command.
    pub command_bytes_max: usize,
}

/// The commands of one connection.
#[derive(Debug)]
pub struct Requests {
    sizes: Sizes,
    /// Until it has given the password.
    pub is_stranger: bool,
    /// What was received and is not part of a command that was returned.
    pub received: BytesMut,
    /// Where the next string of the command under way begins, 0 if there is none. Then where the
    /// strings before it are.
    at: usize,
    words: Vec<(usize, usize)>,
    /// Strings that the command under way still lacks.
    lacks: usize,
    /// Bytes of a word that is too long and still to come.
    skips: usize,
    is_too_long: bool,
}

impl Requests {
    #[must_use]
    pub fn new(sizes: Sizes, is_stranger: bool) -> Requests {
        let (received, words) = (BytesMut::new(), Vec::new());
        let (at, lacks, skips) = (0, 0, 0);
        Requests { sizes, is_stranger, received, at, words, lacks, skips, is_too_long: false }
    }

    /// The next command; none until more is received.
    ///
    /// # Errors
    /// What came is no command.
    pub fn next(&mut self) -> Result<Option<Received>, Fault> {
        while self.at == 0 {
            match self.received.first() {
                None => return Ok(None),
                Some(b'*') => {
                    let Some((count, end)) = self.number(0, "invalid multibulk length")? else {
                        return Ok(None);
                    };
                    let most = if self.is_stranger { WORDS_MAX_STRANGER } else { WORDS_MAX };
                    if count > most as i64 {
                        let stranger = self.is_stranger && count <= WORDS_MAX as i64;
                        return Err(fault(if stranger {
                            "unauthenticated multibulk length"
                        } else {
                            "invalid multibulk length"
                        }));
                    }
                    self.words.clear();
                    self.lacks = usize::try_from(count).unwrap_or(0);
                    if self.lacks == 0 {
                        self.received.advance(end);
                    } else {
                        self.at = end;
                    }
                }
                Some(_) => match self.line()? {
                    None => return Ok(None),
                    Some(command) if command.is_empty() => {}
                    Some(command) => return Ok(Some(Received::Command(command))),
                },
            }
        }
        while self.lacks > 0 {
            if !self.skip() {
                return Ok(None);
            }
            match self.received.get(self.at) {
                None => return Ok(None),
                Some(b'$') => {}
                Some(&other) => {
                    let other = char::from(other).escape_default();
                    return Err(fault(&format!("expected '$', got '{other}'")));
                }
            }
            let Some((length, begin)) = self.number(self.at, "invalid bulk length")? else {
                return Ok(None);
            };
            let Ok(length) = usize::try_from(length) else {
                return Err(fault("invalid bulk length"));
            };
            self.judge(length, begin)?;
            if length > self.sizes.word_bytes_max {
                self.is_too_long = true;
                self.skips = length + 2;
                self.at = begin;
                self.lacks -= 1;
                continue;
            }
            if self.received.len() < begin + length + 2 {
                return Ok(None);
            }
            self.words.push((begin, length));
            self.at = begin + length + 2;
            self.lacks -= 1;
        }
        if !self.skip() {
            return Ok(None);
        }
        let whole = self.received.split_to(self.at).freeze();
        self.at = 0;
        if std::mem::take(&mut self.is_too_long) {
            return Ok(Some(Received::TooLong));
        }
        let word = |&(begin, length): &(usize, usize)| whole.slice(begin..begin + length);
        Ok(Some(Received::Command(self.words.iter().map(word).collect())))
    }

    /// Whether a string of this length is taken, which begins at `begin`.
    fn judge(&self, length: usize, begin: usize) -> Result<(), Fault> {
        if self.is_stranger && length > WORD_BYTES_MAX_STRANGER {
            return Err(fault("unauthenticated bulk length"));
        }
        if length > SKIPPED_BYTES_MAX {
            return Err(fault("invalid bulk length"));
        }
        if length <= self.sizes.word_bytes_max && begin + length > self.sizes.command_bytes_max {
            let most = self.sizes.command_bytes_max;
            return Err(fault(&format!(
                "the command exceeds the limit of {most} bytes; split it into smaller commands"
            )));
        }
        Ok(())
    }

    /// Drops what has come of a word that is too long. False if there is more to come.
    fn skip(&mut self) -> bool {
        let here = self.skips.min(self.received.len() - self.at);
        if here > 0 {
            let rest = self.received.split_off(self.at + here);
            self.received.truncate(self.at);
            self.received.extend_from_slice(&rest);
            self.skips -= here;
        }
        self.skips == 0
    }

    /// The number behind the character at `at`, and where the next line begins.
    fn number(&self, at: usize, wrong: &str) -> Result<Option<(i64, usize)>, Fault> {
        let line = &self.received[at + 1..];
        // No number has more digits.
        let near = &line[..line.len().min(32)];
        let Some(end) = near.iter().position(|&it| it == b'\r') else {
            return if near.len() < 32 { Ok(None) } else { Err(fault(wrong)) };
        };
        if line.len() < end + 2 {
            return Ok(None);
        }
        let number = std::str::from_utf8(&line[..end]).ok().and_then(|it| it.parse().ok());
        let number = number.filter(|_| line[end + 1] == b'\n').ok_or_else(|| fault(wrong))?;
        Ok(Some((number, at + 1 + end + 2)))
    }

    /// A command that was typed as a line.
    fn line(&mut self) -> Result<Option<Command>, Fault> {
        let near = &self.received[..self.received.len().min(LINE_BYTES_MAX)];
        let Some(end) = near.iter().position(|&it| it == b'\n') else {
            let is_long = near.len() == LINE_BYTES_MAX;
            return if is_long { Err(fault("too big inline request")) } else { Ok(None) };
        };
        let line = self.received.split_to(end + 1);
        let line = line[..end].strip_suffix(b"\r").unwrap_or(&line[..end]);
        words(line).map(Some).ok_or_else(|| fault("unbalanced quotes in request"))
    }
}

fn fault(words: &str) -> Fault {
    Fault(format!("ERR Protocol error: {words}"))
}

/// The words of a typed line. Quotes keep spaces together; in double quotes `\n`, `\xHH` and the
/// like stand for other bytes. None if a quote does not end.
#[must_use]
pub fn words(line: &[u8]) -> Option<Command> {
    let mut words = Vec::new();
    let mut rest = line;
    loop {
        rest = rest.trim_ascii_start();
        if rest.is_empty() {
            return Some(words);
        }
        let mut word = Vec::new();
        while let Some((&byte, behind)) = rest.split_first() {
            match byte {
                b'"' | b'\'' => {
                    rest = quoted(byte, behind, &mut word)?;
                    // Something must separate it from the next word.
                    if rest.first().is_some_and(|it| !it.is_ascii_whitespace()) {
                        return None;
                    }
                }
                _ if byte.is_ascii_whitespace() || byte == 0 => break,
                _ => {
                    word.push(byte);
                    rest = behind;
                }
            }
        }
        if let Some((0, behind)) = rest.split_first().map(|(byte, behind)| (*byte, behind)) {
            rest = behind;
        }
        words.push(word.into());
    }
}

/// Appends what stands in quotes, and returns what is behind them.
fn quoted<'a>(quote: u8, mut rest: &'a [u8], word: &mut Vec<u8>) -> Option<&'a [u8]> {
    loop {
        let (&byte, behind) = rest.split_first()?;
        rest = behind;
        if byte == quote {
            return Some(rest);
        }
        if byte != b'\\' {
            word.push(byte);
            continue;
        }
        let (&escaped, behind) = rest.split_first()?;
        if quote == b'\'' {
            // Only the quote itself can be escaped.
            if escaped == b'\'' {
                rest = behind;
                word.push(b'\'');
            } else {
                word.push(b'\\');
            }
            continue;
        }
        rest = behind;
        let digits = rest.get(..2).and_then(|it| std::str::from_utf8(it).ok());
        match (escaped, digits.and_then(|it| u8::from_str_radix(it, 16).ok())) {
            (b'x', Some(byte)) => {
                word.push(byte);
                rest = &rest[2..];
            }
            (b'n', _) => word.push(b'\n'),
            (b'r', _) => word.push(b'\r'),
            (b't', _) => word.push(b'\t'),
            (b'b', _) => word.push(8),
            (b'a', _) => word.push(7),
            (other, _) => word.push(other),
        }
    }
}

#[cfg(test)]
mod tests {
    //! Goal: commands come out as they were sent, in whatever pieces they arrive, and what is none
    //! ends with Redis's words for it.
    //! Method: commands by hand and from a seeded generator, written by an independent library and
    //! cut at random places.

    use redis_protocol::resp2::{encode::extend_encode, types::BytesFrame};

    use super::*;

    const SIZES: Sizes = Sizes { word_bytes_max: 1_000, command_bytes_max: 10_000 };

    fn all(input: &[u8]) -> Result<Vec<Vec<String>>, Fault> {
        let mut requests = Requests::new(SIZES, false);
        requests.received.extend_from_slice(input);
        let mut commands = Vec::new();
        while let Some(Received::Command(command)) = requests.next()? {
            let text = |it: &Bytes| String::from_utf8_lossy(it).into_owned();
            commands.push(command.iter().map(text).collect());
        }
        Ok(commands)
    }

    /// A number below `bound`, from a seeded generator.
    fn draw(state: &mut u64, bound: usize) -> usize {
        *state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (*state >> 33) as usize % bound
    }

    /// A word of random bytes; one in ten is too long.
    fn word(dice: &mut u64) -> Vec<u8> {
        let length = match draw(dice, 10) {
            0 => 990 + draw(dice, 20),
            _ => draw(dice, 40),
        };
        (0..length).map(|_| draw(dice, 256) as u8).collect()
    }

    #[test]
    fn commands_arrive_in_any_pieces() {
        let mut dice = 7;
        for _ in 0..200 {
            let mut sent = Vec::new();
            let mut wire = BytesMut::new();
            for _ in 0..=draw(&mut dice, 3) {
                let command: Vec<Vec<u8>> =
                    (0..=draw(&mut dice, 4)).map(|_| word(&mut dice)).collect();
                let frame = |it: &Vec<u8>| BytesFrame::BulkString(it.clone().into());
                let words = BytesFrame::Array(command.iter().map(frame).collect());
                extend_encode(&mut wire, &words, false).expect("it has room");
                let is_too_long = command.iter().any(|it| it.len() > SIZES.word_bytes_max);
                sent.push(if is_too_long { Vec::new() } else { command });
            }
            let mut requests = Requests::new(SIZES, false);
            let mut received: Vec<Vec<Vec<u8>>> = Vec::new();
            while !wire.is_empty() {
                let piece = wire.split_to(1 + draw(&mut dice, wire.len()));
                requests.received.extend_from_slice(&piece);
                while let Some(next) = requests.next().expect("it is well formed") {
                    received.push(match next {
                        Received::Command(words) => words.iter().map(|it| it.to_vec()).collect(),
                        Received::TooLong => Vec::new(),
                    });
                }
            }
            assert_eq!(received, sent);
        }
    }

    #[test]
    fn typed_lines_are_commands() {
        let typed = b"PING\r\n\r\nset key 'a b'\nSET \"a\\x41\\n\" \"\"\r\n";
        let commands = all(typed).expect("they are well formed");
        assert_eq!(commands, [vec!["PING"], vec!["set", "key", "a b"], vec!["SET", "aA\n", ""]]);
    }

    #[test]
    fn what_is_no_command_has_its_reason() {
        for (sent, words) in [
            (&b"*3000000000\r\n"[..], "invalid multibulk length"),
            (b"*20000000\r\n", "invalid multibulk length"),
            (b"*3\r\n$3\r\nSET\r\n$1\r\nx\r\nfooz\r\n", "expected '$', got 'f'"),
            (b"*3\r\n$3\r\nSET\r\n$1\r\nx\r\n$-10\r\n", "invalid bulk length"),
            (b"*3\r\n$3\r\nSET\r\n$1\r\nx\r\n$2000000000\r\n", "invalid bulk length"),
            (b"*1\r\n$blabla\r\n", "invalid bulk length"),
            (b"set \"\"\"test\"\"\" test\r\n", "unbalanced quotes in request"),
        ] {
            let Fault(told) = all(sent).expect_err(words);
            assert!(told.contains(words), "{told}");
        }
        let long = vec![b'x'; LINE_BYTES_MAX];
        assert!(all(&long).is_err_and(|it| it.0.contains("too big inline request")));
        assert_eq!(all(b"*0\r\n*-10\r\nPING\r\n"), Ok(vec![vec!["PING".to_owned()]]));
        assert_eq!(all(b"*11\r\n$900\r\n"), Ok(vec![]));
        let word = [&b"$900\r\n"[..], &[b'x'; 900], b"\r\n"].concat();
        let many = [&b"*12\r\n"[..], &word.repeat(12)].concat();
        assert!(all(&many).is_err_and(|it| it.0.contains("limit of 10000 bytes")));
    }

    #[test]
    fn a_stranger_sends_little() {
        for (sent, words) in [
            (&b"*100\r\n"[..], "unauthenticated multibulk length"),
            (b"*1\r\n$900000\r\n", "unauthenticated bulk length"),
        ] {
            let mut requests = Requests::new(SIZES, true);
            requests.received.extend_from_slice(sent);
            assert!(requests.next().is_err_and(|it| it.0.contains(words)));
        }
    }
}

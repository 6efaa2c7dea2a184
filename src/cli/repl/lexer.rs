//! Splits the shell's input into commands and words, with the quoting rules of bash.
//!
//! A paste arrives as one input of several lines. A line break ends a command, unless it is quoted
//! or follows a backslash.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;

use tandem_protocol::text;

/// Words that end a command in other shells. As arguments of `delete`, the words after them would
/// be keys.
const OPERATORS: [&str; 8] = ["&&", "||", "|", "&", ">", ">>", "<", "#"];

/// Everything that was entered at one prompt.
pub struct ReplInput<'a> {
    /// One for each line. Blank lines and comments have no words.
    pub statements: Vec<ReplStatement<'a>>,
    /// False if the input ends inside quotes or with a backslash.
    pub is_complete: bool,
}

pub struct ReplStatement<'a> {
    /// As typed, including leading white space.
    pub text: &'a str,
    pub words: Vec<ReplWord<'a>>,
}

pub struct ReplWord<'a> {
    /// The offsets of the word in the input.
    pub start: usize,
    pub end: usize,
    typed: &'a str,
    /// The unquoted word, or the error for an invalid escape sequence.
    pub bytes: Result<Vec<u8>, String>,
}

pub fn split(input: &str) -> ReplInput<'_> {
    let mut lexer = Lexer { input, at: 0, is_complete: true };
    let mut statements = vec![lexer.statement()];
    while lexer.take().is_some() {
        statements.push(lexer.statement());
    }
    ReplInput { statements, is_complete: lexer.is_complete }
}

/// Quotes `key` as one word, if it needs quotes.
pub fn quote(key: &[u8]) -> String {
    let shown = text::escaped(key).to_string();
    let is_special = |it: char| it.is_whitespace() || matches!(it, '"' | '\\');
    if shown.as_bytes() != key || shown.starts_with('-') || shown.contains('\'') {
        text::quoted(key).to_string()
    } else if shown.contains(is_special) || is_operator(&shown) {
        format!("'{shown}'")
    } else {
        shown
    }
}

fn is_operator(typed: &str) -> bool {
    OPERATORS.contains(&typed) || (typed.ends_with(';') && !typed.ends_with("\\;"))
}

impl ReplStatement<'_> {
    /// The words as the arguments of a command.
    pub fn arguments(&self) -> Result<Vec<OsString>, String> {
        if self.words.iter().rev().skip(1).any(|word| is_operator(word.typed)) {
            return Err("`;`, `&&`, pipes, redirections and trailing comments are not supported; \
                        enter one command per line, and quote these characters in keys and values"
                .to_owned());
        }
        let argument = |word: &ReplWord<'_>| {
            let bytes = word.bytes.clone()?;
            // Commands decode `$'...'` themselves, and never take such a word for a flag.
            Ok(match word.typed.starts_with("$'") {
                true => text::quoted(&bytes).to_string().into(),
                false => OsString::from_vec(bytes),
            })
        };
        self.words.iter().map(argument).collect()
    }
}

/// All special characters are ASCII, so words start and end at character boundaries.
struct Lexer<'a> {
    input: &'a str,
    at: usize,
    is_complete: bool,
}

impl<'a> Lexer<'a> {
    fn rest(&self) -> &'a [u8] {
        &self.input.as_bytes()[self.at..]
    }

    fn take(&mut self) -> Option<u8> {
        let byte = *self.rest().first()?;
        self.at += 1;
        Some(byte)
    }

    /// Takes a byte that must follow for the input to be complete.
    fn require(&mut self) -> Option<u8> {
        let byte = self.take();
        self.is_complete &= byte.is_some();
        byte
    }

    /// Reads up to the line break that ends a command.
    fn statement(&mut self) -> ReplStatement<'a> {
        let (start, mut words) = (self.at, Vec::new());
        loop {
            match self.rest() {
                [] | [b'\n', ..] => {
                    return ReplStatement { text: &self.input[start..self.at], words };
                }
                [b' ' | b'\t' | b'\r', ..] => self.at += 1,
                [b'\\', b'\n', ..] => self.at += 2,
                comment @ [b'#', ..] if words.is_empty() => {
                    self.at += comment.iter().take_while(|&&byte| byte != b'\n').count();
                }
                _ => words.push(self.word()),
            }
        }
    }

    fn word(&mut self) -> ReplWord<'a> {
        let (start, mut bytes, mut error) = (self.at, Vec::new(), None);
        while !matches!(self.rest(), [] | [b' ' | b'\t' | b'\r' | b'\n', ..]) {
            match self.take() {
                Some(b'$') if self.rest().starts_with(b"'") => match self.ansi_quoted() {
                    Ok(more) => bytes.extend(more),
                    Err(message) => error = Some(message),
                },
                Some(quote @ (b'\'' | b'"')) => self.quoted(quote, &mut bytes),
                Some(b'\\') => bytes.extend(self.require().filter(|&byte| byte != b'\n')),
                byte => bytes.extend(byte),
            }
        }
        let (end, bytes) = (self.at, error.map_or(Ok(bytes), Err));
        ReplWord { start, end, typed: &self.input[start..end], bytes }
    }

    /// Reads past the closing quote. In double quotes a backslash escapes only a few characters, so
    /// `"C:\new"` keeps its backslash.
    fn quoted(&mut self, quote: u8, bytes: &mut Vec<u8>) {
        while let Some(byte) = self.require().filter(|&byte| byte != quote) {
            match (quote, byte, self.rest()) {
                (b'"', b'\\', [b'\n', ..]) => self.at += 1,
                (b'"', b'\\', [b'"' | b'\\' | b'$' | b'`', ..]) => bytes.extend(self.take()),
                _ => bytes.push(byte),
            }
        }
    }

    /// Reads `'...'` after a dollar sign.
    fn ansi_quoted(&mut self) -> Result<Vec<u8>, String> {
        self.at += 1;
        let mut quoted = b"$'".to_vec();
        while let Some(byte) = self.require().filter(|&byte| byte != b'\'') {
            quoted.push(byte);
            if byte == b'\\' {
                quoted.extend(self.require());
            }
        }
        quoted.push(b'\'');
        text::unescaped(&quoted).map(|bytes| bytes.into_owned())
    }
}

#[cfg(test)]
mod tests {
    //! Goal: input has the same meaning as in bash, or is refused; a completed key is that key.
    //! Method: a table of inputs and their commands; a round trip of awkward keys.

    use std::os::unix::ffi::OsStrExt;

    use super::*;

    /// Each command as its arguments, separated by `|`.
    fn commands(input: &str) -> Result<Vec<String>, String> {
        let script = split(input);
        assert!(script.is_complete, "{input}");
        let statements = script.statements.iter().filter(|it| !it.words.is_empty());
        statements.map(|it| Ok(it.arguments()?.join("|".as_ref()).display().to_string())).collect()
    }

    #[test]
    fn input_is_split_as_bash_splits_it() {
        let table: &[(&str, &[&str])] = &[
            ("  get  greeting ", &["get|greeting"]),
            ("put k 'two words'", &["put|k|two words"]),
            (r#"put k "a \" b \\""#, &[r#"put|k|a " b \"#]),
            (r#"put k "C:\new\table""#, &[r"put|k|C:\new\table"]),
            (r"put k $'a\' b' c", &[r"put|k|$'a\' b'|c"]),
            (r"put k $'a\t'b", &[r"put|k|$'a\tb'"]),
            (r"cas k --expect=$'a\nb' c", &["cas|k|--expect=a\nb|c"]),
            (r"put k a\ b", &["put|k|a b"]),
            ("put k ''", &["put|k|"]),
            ("delete \u{a0}é", &["delete|\u{a0}é"]),
            ("put a;b #fff", &["put|a;b|#fff"]),
            (r"delete 'a;' b\; '&&' c;", &["delete|a;|b;|&&|c;"]),
            ("", &[]),
            ("delete draft\nget final", &["delete|draft", "get|final"]),
            ("delete draft \r\n\n\tget final\n", &["delete|draft", "get|final"]),
            ("put k 'a\nb'\nput l \"c\nd\"", &["put|k|a\nb", "put|l|c\nd"]),
            ("put k \\\n  v\\\nw\nget k", &["put|k|vw", "get|k"]),
            ("# don't \\\nget k\n  # é", &["get|k"]),
        ];
        for (input, expected) in table {
            assert_eq!(commands(input).expect(input), *expected, "{input}");
        }
    }

    #[test]
    fn a_second_command_on_a_line_is_never_an_argument() {
        for input in ["delete a; get b", "delete 'a'; get b", "delete a && get b", "delete a # b"] {
            assert!(
                commands(input).is_err_and(|it| it.contains("one command per line")),
                "{input}"
            );
        }
        assert!(commands(r"get $'\q'").is_err_and(|it| it.contains("invalid escape sequence")));
    }

    #[test]
    fn an_open_quote_needs_more_input() {
        for input in ["put k 'x", "get a\nput k \"x\\\"", r"put k $'x\'", r"put k $'\", r"put k \"]
        {
            assert!(!split(input).is_complete, "{input}");
        }
    }

    #[test]
    fn keys_are_quoted_only_where_necessary() {
        for plain in ["greeting", "user/1", "{7}state", "ключ", "a;b", "$5", "#1"] {
            assert_eq!(quote(plain.as_bytes()), plain);
        }
        assert_eq!(quote(b"two words"), "'two words'");
        assert_eq!(quote(b"--help"), "$'--help'");
        let alphabet = b"a $'\"\\;#&-\n\t\xff";
        let triples = alphabet.iter().flat_map(|&a| {
            alphabet.iter().flat_map(move |&b| alphabet.iter().map(move |&c| [a, b, c]))
        });
        for triple in triples {
            for key in [&triple[..1], &triple[..2], &triple] {
                let line = format!("get {} next", quote(key));
                let arguments = split(&line).statements[0].arguments().expect(&line);
                assert_eq!(arguments.len(), 3, "{line}");
                assert_eq!(text::unescaped(arguments[1].as_bytes()).as_deref(), Ok(key), "{line}");
            }
        }
    }
}

//! `cjson.decode`: a recursive descent parser that accepts what Lua CJSON accepts, with the same
//! error messages. As in C, a NUL ends the input.

use mlua::{LuaString, Value};

use super::{CjsonSettings, DEPTH_MAX};
use crate::script::native::{NativeLuaCall, until_nul};

pub fn decode(call: &NativeLuaCall, text: &[u8]) -> mlua::Result<Value> {
    if let [0, _, ..] | [_, 0, ..] = text {
        return Err(call.error("JSON parser does not support UTF-16 or UTF-32"));
    }
    let settings = call.host.cjson.get();
    let mut decoder = CjsonDecoder { call, settings, text: until_nul(text), at: 0, token_at: 0 };
    let first = decoder.token()?;
    let value = decoder.value(first, 0)?;
    match decoder.token()? {
        CjsonToken::End => Ok(value),
        other => Err(decoder.unexpected("the end", &other)),
    }
}

enum CjsonToken {
    /// One of `{}[]:,`.
    Punctuation(u8),
    Scalar(Value),
    End,
    Invalid(&'static str),
}

impl CjsonToken {
    fn name(&self) -> &'static str {
        match self {
            CjsonToken::Punctuation(b'{') => "T_OBJ_BEGIN",
            CjsonToken::Punctuation(b'}') => "T_OBJ_END",
            CjsonToken::Punctuation(b'[') => "T_ARR_BEGIN",
            CjsonToken::Punctuation(b']') => "T_ARR_END",
            CjsonToken::Punctuation(b':') => "T_COLON",
            CjsonToken::Punctuation(_) => "T_COMMA",
            CjsonToken::Scalar(Value::String(_)) => "T_STRING",
            CjsonToken::Scalar(Value::Number(_)) => "T_NUMBER",
            CjsonToken::Scalar(Value::Boolean(_)) => "T_BOOLEAN",
            CjsonToken::Scalar(_) => "T_NULL",
            CjsonToken::End => "T_END",
            CjsonToken::Invalid(cause) => cause,
        }
    }
}

struct CjsonDecoder<'a> {
    call: &'a NativeLuaCall<'a>,
    settings: CjsonSettings,
    text: &'a [u8],
    at: usize,
    /// The offset of the last token, or of the error in it.
    token_at: usize,
}

impl CjsonDecoder<'_> {
    fn unexpected(&self, expected: &str, found: &CjsonToken) -> mlua::Error {
        let (found, position) = (found.name(), self.token_at + 1);
        self.call.error(&format!("Expected {expected} but found {found} at character {position}"))
    }

    fn too_deep(&self, depth: i64) -> mlua::Error {
        let at = self.at;
        self.call
            .error(&format!("Found too many nested data structures ({depth}) at character {at}"))
    }

    fn value(&mut self, token: CjsonToken, depth: i64) -> mlua::Result<Value> {
        match token {
            CjsonToken::Scalar(value) => Ok(value),
            CjsonToken::Punctuation(b'{' | b'[')
                if depth >= self.settings.decode_depth_max.min(DEPTH_MAX) =>
            {
                Err(self.too_deep(depth + 1))
            }
            CjsonToken::Punctuation(b'{') => self.object(depth + 1),
            CjsonToken::Punctuation(b'[') => self.array(depth + 1),
            other => Err(self.unexpected("value", &other)),
        }
    }

    /// The first token of the first element, unless `close` comes first.
    fn first_element(&mut self, close: u8) -> mlua::Result<Option<CjsonToken>> {
        Ok(Some(self.token()?)
            .filter(|it| !matches!(it, CjsonToken::Punctuation(c) if *c == close)))
    }

    /// The first token after a comma, unless `close` comes instead of the comma.
    fn next_element(&mut self, close: u8, expected: &str) -> mlua::Result<Option<CjsonToken>> {
        match self.token()? {
            CjsonToken::Punctuation(b',') => self.token().map(Some),
            CjsonToken::Punctuation(found) if found == close => Ok(None),
            other => Err(self.unexpected(expected, &other)),
        }
    }

    fn array(&mut self, depth: i64) -> mlua::Result<Value> {
        let table = self.call.lua.create_table()?;
        let (mut next, mut length) = (self.first_element(b']')?, 0);
        while let Some(token) = next {
            length += 1;
            table.raw_seti(length, self.value(token, depth)?)?;
            next = self.next_element(b']', "comma or array end")?;
        }
        Ok(Value::Table(table))
    }

    fn object(&mut self, depth: i64) -> mlua::Result<Value> {
        let table = self.call.lua.create_table()?;
        let mut next = self.first_element(b'}')?;
        while let Some(token) = next {
            let (key, first) = self.member(token)?;
            table.raw_set(key, self.value(first, depth)?)?;
            next = self.next_element(b'}', "comma or object end")?;
        }
        Ok(Value::Table(table))
    }

    /// The key of a member that starts with `token`, and the first token of its value.
    fn member(&mut self, token: CjsonToken) -> mlua::Result<(LuaString, CjsonToken)> {
        let CjsonToken::Scalar(Value::String(key)) = token else {
            return Err(self.unexpected("object key string", &token));
        };
        match self.token()? {
            CjsonToken::Punctuation(b':') => Ok((key, self.token()?)),
            other => Err(self.unexpected("colon", &other)),
        }
    }

    fn token(&mut self) -> mlua::Result<CjsonToken> {
        self.call.host.budget.check()?;
        self.at += self.text[self.at..].iter().take_while(|it| b" \t\n\r".contains(it)).count();
        self.token_at = self.at;
        let rest = &self.text[self.at..];
        let is_lenient = self.settings.decodes_invalid_numbers;
        let (token, length) = match rest {
            [] => (CjsonToken::End, 0),
            [byte @ (b'{' | b'}' | b'[' | b']' | b':' | b','), ..] => {
                (CjsonToken::Punctuation(*byte), 1)
            }
            [b'"', ..] => return self.string(),
            [b't', b'r', b'u', b'e', ..] => (CjsonToken::Scalar(Value::Boolean(true)), 4),
            [b'f', b'a', b'l', b's', b'e', ..] => (CjsonToken::Scalar(Value::Boolean(false)), 5),
            [b'n', b'u', b'l', b'l', ..] => (CjsonToken::Scalar(Value::NULL), 4),
            [b'-' | b'0'..=b'9', ..] if !is_lenient && is_invalid_number(rest) => {
                (CjsonToken::Invalid("invalid number"), 0)
            }
            [b'-' | b'0'..=b'9', ..] => self.number(rest)?,
            _ if is_lenient && is_invalid_number(rest) => self.number(rest)?,
            _ => (CjsonToken::Invalid("invalid token"), 0),
        };
        self.at += length;
        Ok(token)
    }

    fn number(&self, text: &[u8]) -> mlua::Result<(CjsonToken, usize)> {
        let digits = &text[..number_length(text)];
        let number = match std::str::from_utf8(digits).ok().and_then(|it| it.parse().ok()) {
            Some(number) => Some(number),
            // Lua converts hexadecimal numbers.
            None => {
                let digits = self.call.lua.create_string(digits)?;
                self.call.lua.coerce_number(Value::String(digits))?
            }
        };
        Ok(match number {
            Some(number) => (CjsonToken::Scalar(Value::Number(number)), digits.len()),
            None => (CjsonToken::Invalid("invalid number"), 0),
        })
    }

    fn string(&mut self) -> mlua::Result<CjsonToken> {
        let mut unescaped = Vec::new();
        self.at += 1;
        let cause = loop {
            let rest = &self.text[self.at..];
            let (plain, rest) =
                rest.split_at(memchr::memchr2(b'"', b'\\', rest).unwrap_or(rest.len()));
            self.at += plain.len();
            if let [b'"', ..] = rest {
                self.at += 1;
                if !unescaped.is_empty() {
                    unescaped.extend_from_slice(plain);
                }
                let text = if unescaped.is_empty() { plain } else { &unescaped };
                return Ok(CjsonToken::Scalar(Value::String(self.call.lua.create_string(text)?)));
            }
            let (character, length) = match unescape(rest) {
                Ok(found) => found,
                Err(cause) => break cause,
            };
            self.call.host.budget.check()?;
            unescaped.extend_from_slice(plain);
            unescaped.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes());
            self.at += length;
        };
        self.token_at = self.at;
        Ok(CjsonToken::Invalid(cause))
    }
}

/// The character and the length of the escape sequence at the start of `text`.
fn unescape(text: &[u8]) -> Result<(char, usize), &'static str> {
    let character = match text {
        [] => return Err("unexpected end of string"),
        [_, b'u', ..] => return unescape_unicode(text).ok_or("invalid unicode escape code"),
        [_, byte @ (b'"' | b'\\' | b'/'), ..] => char::from(*byte),
        [_, b'b', ..] => '\x08',
        [_, b't', ..] => '\t',
        [_, b'n', ..] => '\n',
        [_, b'f', ..] => '\x0c',
        [_, b'r', ..] => '\r',
        _ => return Err("invalid escape code"),
    };
    Ok((character, 2))
}

/// `\uXXXX`, or two of them that are a surrogate pair.
fn unescape_unicode(text: &[u8]) -> Option<(char, usize)> {
    let unit = |at: usize| {
        let digits = text.get(at..at + 6)?.strip_prefix(b"\\u")?;
        digits.iter().try_fold(0, |unit, it| Some(unit * 16 + char::from(*it).to_digit(16)? as u16))
    };
    let character = char::decode_utf16([unit(0)?].into_iter().chain(unit(6))).next()?.ok()?;
    Some((character, 6 * character.len_utf16()))
}

fn starts_with(text: &[u8], word: &str) -> bool {
    text.get(..word.len()).is_some_and(|it| it.eq_ignore_ascii_case(word.as_bytes()))
}

/// Whether the text starts like a number that C accepts and JSON does not.
fn is_invalid_number(text: &[u8]) -> bool {
    let unsigned = text.strip_prefix(b"-").unwrap_or(text);
    text.starts_with(b"+")
        || matches!(unsigned, [b'0', b'x' | b'X' | b'0'..=b'9', ..])
        || starts_with(unsigned, "inf")
        || starts_with(unsigned, "nan")
}

/// The length of the prefix that C's `strtod` converts, if it converts any.
fn number_length(text: &[u8]) -> usize {
    let after_sign = |at: usize| at + usize::from(matches!(text.get(at), Some(b'+' | b'-')));
    let after_digits = |at: usize, radix: u32| {
        at + text[at..].iter().take_while(|it| char::from(**it).is_digit(radix)).count()
    };
    let start = after_sign(0);
    let words = ["infinity", "inf", "nan"];
    if let Some(word) = words.iter().find(|it| starts_with(&text[start..], it)) {
        return start + word.len();
    }
    let is_hex = starts_with(&text[start..], "0x") && after_digits(start + 2, 16) > start + 2;
    let (start, radix, exponent) = if is_hex { (start + 2, 16, "p") } else { (start, 10, "e") };
    let mut end = after_digits(start, radix);
    if text.get(end) == Some(&b'.') {
        end = after_digits(end + 1, radix);
    }
    if starts_with(&text[end..], exponent) {
        let digits = after_sign(end + 1);
        if after_digits(digits, 10) > digits {
            return after_digits(digits, 10);
        }
    }
    end
}

//! Cuts a stream of JSON documents into objects, so that only one entry is in memory at a time.
//!
//! ```text
//!   {..} {..}                                   JSON lines, or pretty-printed objects
//!   [ {..}, {..} ]                              consul kv export
//!   { "header": .., "kvs": [ {..}, {..} ], .. } etcdctl get -w json
//! ```
//!
//! This module only finds where each object ends. `serde_json` parses and validates the object.

use serde_json::{Map, Value};

use super::super::scanner::{ImportTextScanner, at};

const TRUNCATED: &str = "starts JSON that is never closed: is the input truncated?";

/// Where in its document an object is.
#[derive(Clone, Copy, Eq, PartialEq)]
pub enum JsonNesting {
    /// The document itself. An array `kvs` in it is empty, because its entries came before.
    Top,
    Array,
    Kvs,
}

pub struct JsonObject {
    pub line: u64,
    pub nesting: JsonNesting,
    pub fields: Map<String, Value>,
}

pub struct JsonObjectStream<'a> {
    from: ImportTextScanner<'a>,
    array: Option<OpenJsonArray>,
}

/// The array whose entries are being read.
struct OpenJsonArray {
    line: u64,
    has_entries: bool,
    /// The object around `kvs`, up to and including the opening bracket.
    outer: Option<PartialJsonObject>,
}

/// The text of an object so far.
struct PartialJsonObject {
    line: u64,
    text: Vec<u8>,
    depth: usize,
}

impl<'a> JsonObjectStream<'a> {
    pub fn new(from: ImportTextScanner<'a>) -> JsonObjectStream<'a> {
        JsonObjectStream { from, array: None }
    }

    /// The next object, or none at the end of the input.
    pub fn read(&mut self) -> Result<Option<JsonObject>, String> {
        loop {
            let next = self.next_token()?;
            let object = match (self.array.take(), next) {
                (None, None) => return Ok(None),
                (None, Some(b'[')) => {
                    let line = self.from.line();
                    self.consume()?;
                    self.array = Some(OpenJsonArray { line, has_entries: false, outer: None });
                    None
                }
                (None, Some(_)) => self.start(JsonNesting::Top)?,
                (Some(array), None) => return Err(at(array.line, TRUNCATED)),
                (Some(OpenJsonArray { outer: Some(outer), .. }), Some(b']')) => {
                    self.from.start_record();
                    self.finish(outer, JsonNesting::Top)?
                }
                (Some(_), Some(b']')) => self.consume().map(|()| None)?,
                (Some(array), Some(next)) => self.entry(array, next)?,
            };
            if object.is_some() {
                return Ok(object);
            }
        }
    }

    fn entry(&mut self, array: OpenJsonArray, next: u8) -> Result<Option<JsonObject>, String> {
        if array.has_entries {
            if next != b',' {
                return Err(at(self.from.line(), "is not valid JSON: expected `,` or `]`"));
            }
            self.consume()?;
            self.next_token()?.ok_or_else(|| at(array.line, TRUNCATED))?;
        }
        let place = if array.outer.is_some() { JsonNesting::Kvs } else { JsonNesting::Array };
        self.array = Some(OpenJsonArray { has_entries: true, ..array });
        self.start(place)
    }

    /// Skips white space, and peeks at the next byte.
    fn next_token(&mut self) -> Result<Option<u8>, String> {
        let next = self.from.skip(|byte| byte.is_ascii_whitespace());
        next.map_err(|message| at(self.from.line(), &message))
    }

    /// Consumes a bracket or comma between objects.
    fn consume(&mut self) -> Result<(), String> {
        let line = self.from.start_record();
        self.from.take().map(drop).map_err(|message| at(line, &message))
    }

    fn start(&mut self, place: JsonNesting) -> Result<Option<JsonObject>, String> {
        let next = self.next_token()?;
        let line = self.from.start_record();
        if next != Some(b'{') {
            return Err(at(line, "has no JSON object where one is expected"));
        }
        self.finish(PartialJsonObject { line, text: Vec::new(), depth: 0 }, place)
    }

    /// Reads to the end of an object. Returns none if it reaches an array `kvs` first.
    fn finish(
        &mut self,
        mut object: PartialJsonObject,
        place: JsonNesting,
    ) -> Result<Option<JsonObject>, String> {
        let line = object.line;
        self.scan(&mut object, place).map_err(|message| at(line, &message))?;
        if object.depth > 0 {
            self.array = Some(OpenJsonArray { line, has_entries: false, outer: Some(object) });
            return Ok(None);
        }
        let text = str::from_utf8(&object.text).map_err(|_| {
            at(line, "is not valid UTF-8: specify the encoding, such as --encoding windows-1252")
        })?;
        let fields = serde_json::from_str(text).map_err(|error| {
            // The position in the message is relative to the object.
            let message = error.to_string();
            let cause = message.split(" at line ").next().unwrap_or_default();
            at(line, &format!("starts an object that is not valid JSON: {cause}"))
        })?;
        Ok(Some(JsonObject { line, nesting: place, fields }))
    }

    fn scan(&mut self, object: &mut PartialJsonObject, place: JsonNesting) -> Result<(), String> {
        let PartialJsonObject { text, depth, .. } = object;
        // The size of the text is bounded only if the entries interrupt it at most once.
        let may_stream = place == JsonNesting::Top && text.is_empty();
        loop {
            self.from.copy_until(text, |byte| matches!(byte, b'"' | b'{' | b'}' | b'[' | b']'))?;
            let byte = self.from.take()?.ok_or(TRUNCATED)?;
            let is_kvs = byte == b'[' && *depth == 1 && may_stream && ends_with_kvs(text);
            text.push(byte);
            match byte {
                b'"' => self.string(text)?,
                b'{' | b'[' => *depth += 1,
                b'}' | b']' => *depth -= 1,
                _ => {}
            }
            if *depth == 0 || is_kvs {
                return Ok(());
            }
        }
    }

    /// Copies the rest of a string, including its closing quote.
    fn string(&mut self, text: &mut Vec<u8>) -> Result<(), String> {
        loop {
            self.from.copy_until(text, |byte| matches!(byte, b'"' | b'\\'))?;
            let byte = self.from.take()?.ok_or(TRUNCATED)?;
            text.push(byte);
            match byte {
                b'"' => return Ok(()),
                b'\\' => text.extend(self.from.take()?),
                _ => return Err("starts an object with a string that is not closed".to_owned()),
            }
        }
    }
}

fn ends_with_kvs(text: &[u8]) -> bool {
    let name = text.trim_ascii_end().strip_suffix(b":");
    let before = name.and_then(|name| name.trim_ascii_end().strip_suffix(b"\"kvs\""));
    before.is_some_and(|before| matches!(before.trim_ascii_end(), [.., b'{' | b',']))
}

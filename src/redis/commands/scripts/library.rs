//! Libraries of functions, and a sidecar's copy of those that its user has stored (rule 72).

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use bytes::Bytes;
use parking_lot::RwLock;
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::time::{Span, Time};

use super::SOURCE_BYTES_MAX;
use super::compile::{CompiledScript, DeclaredWriteMode};
use super::share::ScriptShare;
use crate::commands::quoted;
use crate::resp::parser::split_inline;
use crate::resp::reply::RespReply;

/// Another sidecar's change of a function takes effect within this time.
const COPY_AGE_MAX: Span = Span::from_millis(1_000);

/// Compiles a library, and runs it to learn its functions.
pub type LibraryLoader = fn(&Bytes, &ScriptShare) -> Result<Arc<Library>, RespReply>;

#[derive(Clone, Debug)]
pub struct Library {
    pub name: Bytes,
    pub program: Arc<CompiledScript>,
    pub functions: Vec<Function>,
}

#[derive(Clone, Debug)]
pub struct Function {
    pub name: Bytes,
    pub description: Option<Bytes>,
    pub flags: Vec<Bytes>,
}

/// The libraries whose top level has run, by their code. A `FUNCTION` command needs all of them.
#[derive(Default)]
pub struct LoadedLibraries {
    by_code: HashMap<Bytes, Arc<Library>>,
}

impl LoadedLibraries {
    pub fn get(&self, code: &Bytes) -> Option<Arc<Library>> {
        self.by_code.get(code).cloned()
    }

    pub fn insert(&mut self, library: Arc<Library>) {
        self.by_code.insert(library.program.source.clone(), library);
    }

    /// Forgets all libraries but those in the stored `value`.
    pub fn retain_stored(&mut self, value: &Bytes) {
        let codes = tandem_rdb::functions::decode(value).unwrap_or_default();
        self.by_code = codes.iter().filter_map(|code| self.by_code.remove_entry(code)).collect();
    }
}

impl Function {
    pub fn writes(&self) -> DeclaredWriteMode {
        let has = |name: &str| self.flags.iter().any(|flag| flag == name);
        if has("no-writes") {
            DeclaredWriteMode::Forbidden
        } else if has("allow-oom") {
            DeclaredWriteMode::EvenIfFull
        } else {
            DeclaredWriteMode::Possible
        }
    }
}

/// The name in a library's first line.
pub fn library_name(code: &[u8]) -> Result<Bytes, RespReply> {
    let refuse = |cause: &str| RespReply::error(format!("ERR {cause}"));
    if code.len() > SOURCE_BYTES_MAX {
        return Err(refuse(&format!("the library exceeds the limit of {SOURCE_BYTES_MAX} bytes")));
    }
    if code.contains(&0) {
        return Err(refuse(
            "the library has a zero byte, which Redis cannot load; write it as \\0",
        ));
    }
    let line = code.strip_prefix(b"#!").ok_or_else(|| refuse("Missing library metadata"))?;
    let words =
        line.iter().position(|byte| *byte == b'\n').and_then(|end| split_inline(&line[..end]));
    let Some([engine, options @ ..]) = words.as_deref() else {
        return Err(refuse("Invalid library metadata"));
    };
    let mut name = None;
    for option in options {
        let given =
            option.split_at_checked(5).filter(|(key, _)| key.eq_ignore_ascii_case(b"name="));
        let unknown = || refuse(&format!("Invalid metadata value given: {}", quoted(option)));
        if name.replace(given.ok_or_else(unknown)?.1).is_some() {
            return Err(refuse("Invalid metadata value, name argument was given multiple times"));
        }
    }
    // After a space, the first word is an option and the engine is empty.
    if line.first().is_some_and(u8::is_ascii_whitespace) {
        return Err(refuse("Engine '' not found"));
    }
    let name = name.ok_or_else(|| refuse("Library name was not given"))?;
    if name.is_empty() || !name.iter().all(|byte| byte.is_ascii_alphanumeric() || *byte == b'_') {
        return Err(refuse(
            "Library names can only contain letters, numbers, or underscores(_) and must be at \
             least one character long",
        ));
    }
    if !engine.eq_ignore_ascii_case(b"lua") {
        return Err(refuse(&format!("Engine '{}' not found", quoted(engine))));
    }
    Ok(Bytes::copy_from_slice(name))
}

/// The functions that `FCALL` finds.
#[derive(Default)]
pub struct FunctionCache {
    copy: RwLock<StoredFunctions>,
    /// Counts this sidecar's changes of the libraries. An earlier read may have missed them.
    changes: AtomicU64,
    /// Held while the functions are read.
    pub reading: tokio::sync::Mutex<()>,
}

#[derive(Default)]
struct StoredFunctions {
    /// The stored value.
    value: Bytes,
    /// By the name in lowercase.
    by_name: HashMap<Vec<u8>, (Arc<CompiledScript>, Function)>,
    /// Only an import can store one.
    has_invalid_library: bool,
    read: Option<FunctionsRead>,
}

/// The start of a read of the stored functions.
#[derive(Clone, Copy)]
pub struct FunctionsRead {
    at: Time,
    changes: u64,
}

impl FunctionCache {
    pub fn find(&self, name: &[u8]) -> Result<(Arc<CompiledScript>, Function), RespReply> {
        let copy = self.copy.read();
        copy.by_name.get(&name.to_ascii_lowercase()).cloned().ok_or_else(|| {
            RespReply::error(match copy.has_invalid_library {
                true => "ERR Function not found; FUNCTION LIST reports an invalid stored library",
                false => "ERR Function not found",
            })
        })
    }

    /// Whether this copy has `name`, and no change through this sidecar is newer.
    pub fn is_fallback_for(&self, name: &[u8]) -> bool {
        let copy = self.copy.read();
        copy.by_name.contains_key(&name.to_ascii_lowercase())
            && copy.read.is_some_and(|read| read.changes == self.changes.load(Relaxed))
    }

    /// Whether a call of `name` that has arrived at `since` can use this copy. A function that it
    /// lacks may just have been loaded through another sidecar.
    pub fn is_current_for(&self, name: &[u8], since: Time) -> bool {
        let copy = self.copy.read();
        let is_known = copy.by_name.contains_key(&name.to_ascii_lowercase());
        copy.read.is_some_and(|read| {
            read.changes == self.changes.load(Relaxed)
                && (read.at > since || is_known && since.since(read.at) < COPY_AGE_MAX)
        })
    }

    pub fn invalidate(&self) {
        if !planted(Mutant::FunctionCopyKept) {
            self.changes.fetch_add(1, Relaxed);
        }
    }

    pub fn start_read(&self, now: Time) -> FunctionsRead {
        FunctionsRead { at: now, changes: self.changes.load(Relaxed) }
    }

    pub fn has_value(&self, value: &Bytes) -> bool {
        self.copy.read().value == value
    }

    pub fn replace(&self, value: Bytes, libraries: Vec<Result<Arc<Library>, RespReply>>) {
        let mut copy = self.copy.write();
        copy.value = value;
        copy.by_name.clear();
        copy.has_invalid_library = libraries.iter().any(Result::is_err);
        for library in libraries.into_iter().flatten() {
            let entry = |it: &Function| {
                (it.name.to_ascii_lowercase(), (library.program.clone(), it.clone()))
            };
            copy.by_name.extend(library.functions.iter().map(entry));
        }
    }

    pub fn finish_read(&self, read: FunctionsRead) {
        self.copy.write().read = Some(read);
    }
}

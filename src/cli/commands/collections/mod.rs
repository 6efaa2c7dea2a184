//! The commands for collections, one file per type. Each becomes one operation on one key.

pub mod hashes;
pub mod lists;
mod print;
pub mod sets;
pub mod sorted_sets;
pub mod streams;

use std::ffi::OsString;
use std::io::{self, BufWriter, Write};

use bytes::Bytes;
use tandem_client::block_on;
use tandem_protocol::collections::Operation;
use tandem_protocol::types::Key;
use tandem_server::Exit;

use crate::command::{ClientTask, CommandSyntax, ValidatedTask};
use crate::context::CommandContext;
use crate::failure::CommandError;
use crate::parser::values;

const SYNTAX: CommandSyntax = CommandSyntax { takes_values: true, ..CommandSyntax::DEFAULT };

#[derive(Debug)]
struct CollectionTask {
    key: Key,
    operation: Operation,
}

impl ClientTask for CollectionTask {
    fn run(&self, context: &CommandContext) -> Result<Exit, CommandError> {
        let (key, operation) = (context.key(&self.key), self.operation.clone());
        let reply = block_on(context.session().run_on_collection(key, operation))?;
        let mut out = BufWriter::new(io::stdout().lock());
        print::reply(&mut out, context.format, reply)?;
        out.flush()?;
        Ok(Exit::Success)
    }
}

fn task(key: OsString, operation: Operation) -> Result<ValidatedTask, String> {
    Ok(ValidatedTask::client(CollectionTask { key: values::key(key)?, operation }))
}

fn all_bytes(name: &str, words: Vec<OsString>) -> Result<Vec<Bytes>, String> {
    words.into_iter().map(|word| values::bytes(name, word)).collect()
}

fn pairs(words: Vec<OsString>) -> Result<Vec<(Bytes, Bytes)>, String> {
    match all_bytes("a field or value", words)?.as_chunks() {
        (pairs, []) => {
            Ok(pairs.iter().map(|[name, value]| (name.clone(), value.clone())).collect())
        }
        _ => Err("each field needs a value".to_owned()),
    }
}

//! Compares the function libraries of the source with the shared libraries of the cluster.

use std::collections::BTreeSet;
use std::io;

use bytes::Bytes;
use tandem_backup::remote::connection::{RedisConnection, unexpected_reply};
use tandem_backup::remote::info::InfoReport;
use tandem_client::{Session, block_on};
use tandem_protocol::keyspace::Keyspace;
use tandem_protocol::text;
use tandem_rdb::functions;

use crate::source::{ShardClient, at};

/// A message shows at most this many bytes of a library's name.
const NAME_SHOWN_MAX: usize = 200;

/// The code of each library.
#[derive(Debug, Default, Eq, PartialEq)]
pub struct FunctionLibraries(BTreeSet<Bytes>);

impl FunctionLibraries {
    /// The libraries of all shards. The inner error is why they cannot be compared.
    pub fn of_source(shards: &mut [ShardClient]) -> io::Result<Result<FunctionLibraries, String>> {
        let mut libraries = FunctionLibraries::default();
        for ShardClient { primary, connection, .. } in shards {
            match dump(connection).map_err(|error| at(&primary.url, &error))? {
                Ok(codes) => libraries.0.extend(codes),
                Err(cause) => return Ok(Err(format!("the functions cannot be compared: {cause}"))),
            }
        }
        Ok(Ok(libraries))
    }

    pub fn of_cluster(session: &Session, keyspace: Keyspace) -> io::Result<FunctionLibraries> {
        let unavailable = |error| io::Error::new(io::ErrorKind::TimedOut, error);
        let key = keyspace.functions_key();
        let stored = block_on(session.get(key)).map_err(unavailable)?.item;
        let codes = functions::decode(&stored.map(|item| item.value).unwrap_or_default());
        let codes = codes.ok_or_else(|| io::Error::other("the cluster's functions are invalid"))?;
        Ok(FunctionLibraries(codes.into_iter().collect()))
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// A sentence for each of these libraries of the source that Tandem lacks.
    pub fn missing_in(&self, tandem: &FunctionLibraries) -> Vec<String> {
        let describe = |code: &Bytes| match tandem.has_name_of(code) {
            true => format!("{} has other code in Tandem", describe(code)),
            false => format!("{} is missing in Tandem", describe(code)),
        };
        self.0.difference(&tandem.0).map(describe).collect()
    }

    /// A sentence for each library of Tandem whose name the source does not have.
    pub fn extra_in(&self, tandem: &FunctionLibraries) -> Vec<String> {
        let extra = tandem.0.iter().filter(|code| !self.has_name_of(code));
        extra.map(|code| format!("{} exists only in Tandem", describe(code))).collect()
    }

    fn has_name_of(&self, code: &[u8]) -> bool {
        self.0.iter().any(|own| name_of(own) == name_of(code))
    }
}

/// A server without libraries is not asked, because its version or its ACL may lack the command.
fn dump(connection: &mut RedisConnection) -> io::Result<Result<Vec<Bytes>, String>> {
    if InfoReport::read(connection, "memory")?.number("number_of_libraries").unwrap_or(0) == 0 {
        return Ok(Ok(Vec::new()));
    }
    connection.send(&[b"FUNCTION", b"DUMP"])?;
    if connection.is_error_next()? {
        let refusal = connection.line()?;
        return Ok(Err(format!("the source refuses FUNCTION DUMP ({refusal}); allow it")));
    }
    let payload = connection.payload()?.ok_or_else(unexpected_reply)?;
    let codes = functions::of_payload(&payload).and_then(functions::decode);
    Ok(codes.ok_or_else(|| "those of the source are too large, or have an unknown format".into()))
}

fn describe(code: &[u8]) -> String {
    let name = name_of(code);
    format!("the function library {}", text::in_quotes(&name[..name.len().min(NAME_SHOWN_MAX)]))
}

/// The code starts with a line such as `#!lua name=shop`.
fn name_of(code: &[u8]) -> &[u8] {
    let line = code.split(|byte| *byte == b'\n').next().unwrap_or_default();
    let mut words = line.split(u8::is_ascii_whitespace);
    words.find_map(|word| word.strip_prefix(b"name=")).unwrap_or(line)
}

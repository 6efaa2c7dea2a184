//! Reads stale keys from the source again, each together with the offset at which it has that
//! state.

use std::io;

use bytes::Bytes;
use tandem_backup::remote::connection::{RedisConnection, unexpected_reply};
use tandem_backup::remote::info::InfoReport;
use tandem_protocol::database::Database;
use tandem_rdb::payload::{is_empty_collection, with_delayed_fields};
use tandem_redis::follow::{ReplicatedCommand, ReplicationStream};

use crate::source::{ShardClient, StreamHead};
use crate::wall_ms;

/// The keys of one round. It ends early once their payloads have this size.
pub const KEYS_MAX: usize = 512;
const BYTES_MAX: usize = 64 << 20;

/// Inserts the state of stored keys into their stream. They must be sorted.
pub fn fetch(
    client: &mut ShardClient,
    keys: &[Bytes],
    replication_id: &str,
    stream: &mut ReplicationStream,
) -> io::Result<()> {
    let mut bytes = 0;
    for keys in keys.chunk_by(|one, other| Database::split(one).0 == Database::split(other).0) {
        let names = keys.iter().map(|key| client.select(key)).collect::<io::Result<Vec<_>>>()?;
        let database = Database::split(&keys[0]).0.index().into();
        for pipeline in client.dump_pipelines(&names)? {
            let connection = &mut client.connection;
            let names = &names[pipeline];
            // A Redis Cluster refuses a transaction on several slots.
            connection.send_all(names.iter().flat_map(|name| -> [Vec<&[u8]>; 5] {
                let info = vec![&b"INFO"[..], b"replication"];
                [vec![b"MULTI"], vec![b"PTTL", name], vec![b"DUMP", name], info, vec![b"EXEC"]]
            }))?;
            let asked_ms = wall_ms();
            for name in names {
                let (args, head) = read_reply(connection, name, asked_ms, stream.field_delay_ms)?;
                if head.replication_id != replication_id {
                    return Err(io::Error::other("the source has failed over"));
                }
                bytes += args.iter().map(Bytes::len).sum::<usize>();
                let command = ReplicatedCommand { database, args: args.into() };
                stream.insert_repair(head.offset, vec![command]);
            }
            if bytes > BYTES_MAX {
                return Ok(());
            }
        }
    }
    Ok(())
}

/// Returns the command that replaces the key, and the point of the stream at which it applies.
fn read_reply(
    connection: &mut RedisConnection,
    name: &Bytes,
    asked_ms: i64,
    field_delay_ms: i64,
) -> io::Result<(Vec<Bytes>, StreamHead)> {
    (0..4).try_for_each(|_| connection.reply('+').map(drop))?;
    if connection.number('*')? != 3 {
        return Err(unexpected_reply());
    }
    let ttl_ms = connection.number(':')?;
    let payload = connection.payload()?;
    let report = InfoReport(String::from_utf8_lossy(&connection.string()?).into_owned());
    let deadline = if ttl_ms < 0 { 0 } else { asked_ms.saturating_add(ttl_ms) };
    let args = match payload.filter(|it| !is_empty_collection(it)) {
        Some(payload) => {
            let deadline = Bytes::from(deadline.to_string());
            let payload = with_delayed_fields(&payload, field_delay_ms).unwrap_or(payload.into());
            let command = ["RESTORE".into(), name.clone(), deadline, payload];
            command.into_iter().chain(["REPLACE", "ABSTTL"].map(Bytes::from)).collect()
        }
        None => vec!["DEL".into(), name.clone()],
    };
    Ok((args, StreamHead::of(&report)?))
}

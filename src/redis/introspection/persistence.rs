//! The commands that ask for durability. Every replica has synced each acknowledged write, so they
//! have nothing to wait for.

use bytes::Bytes;
use tandem_os::clock;

use crate::commands::{is_keyword, number, syntax_error};
use crate::resp::reply::RespReply;
use crate::state::{RespServer, cluster_usage};

/// `SAVE`, `BGSAVE`, `BGREWRITEAOF` and `LASTSAVE`.
pub async fn save(server: &RespServer, args: &[Bytes]) -> Result<RespReply, RespReply> {
    let reply = match args {
        [name] if is_keyword(name, "lastsave") => {
            return Ok(RespReply::Integer(clock::wall_clock().unix_timestamp()));
        }
        [name] if is_keyword(name, "save") => RespReply::OK,
        [name] if is_keyword(name, "bgrewriteaof") => {
            RespReply::Simple("Background append only file rewriting started")
        }
        [_] => RespReply::Simple("Background saving started"),
        [_, option] if is_keyword(option, "schedule") => {
            RespReply::Simple("Background saving started")
        }
        [_, option] if is_keyword(option, "cancel") => {
            return Err(RespReply::error(
                "ERR Background saving is currently not in progress or scheduled",
            ));
        }
        _ => return Err(syntax_error()),
    };
    match cluster_usage::is_in_memory(server).await {
        false => Ok(reply),
        true => Err(RespReply::error(
            "ERR the servers keep their data only in memory; use `tandem admin backup`",
        )),
    }
}

/// `WAIT`, with the arguments after its name: the smallest number of secondaries of any key set.
pub async fn wait(server: &RespServer, args: &[Bytes]) -> Result<i64, RespReply> {
    number(&args[0])?;
    if number(&args[1])? < 0 {
        return Err(RespReply::error("ERR timeout is negative"));
    }
    let view = server.cluster.client.view(server.cluster.options.timeout).await;
    let view = view.map_err(RespReply::no_effect)?;
    let configurations = view.sets.iter().filter_map(|it| it.configuration.as_ref());
    Ok(configurations.map(|it| it.secondaries.len()).min().unwrap_or(0) as i64)
}

/// `WAITAOF`, with the arguments after its name: the primaries and secondaries that have synced.
pub async fn wait_aof(server: &RespServer, args: &[Bytes]) -> Result<RespReply, RespReply> {
    let local @ (0 | 1) = number(&args[0])? else {
        return Err(RespReply::error("ERR value is out of range, value must between 0 and 1"));
    };
    if number(&args[1])? < 0 {
        return Err(RespReply::error("ERR value is out of range, must be positive"));
    }
    let secondaries = wait(server, &args[1..]).await?;
    let counts = match cluster_usage::is_in_memory(server).await {
        false => [1, secondaries],
        true if local == 0 => [0, 0],
        true => {
            return Err(RespReply::error(
                "ERR WAITAOF cannot be used when numlocal is set but appendonly is disabled.",
            ));
        }
    };
    Ok(RespReply::array(counts.map(RespReply::Integer)))
}

//! The subcommands of `CLIENT`. They concern the connections of one user of this sidecar.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;

use super::pending::ClientReplyMode;
use super::socket::ClientSocket;
use super::tracking;
use crate::commands::{choice, help, is_keyword, number, quoted, syntax_error, unknown_subcommand};
use crate::execution::runner::CommandResult;
use crate::introspection::client_filter::ClientFilter;
use crate::resp::reply::RespReply;
use crate::state::RespServer;
use crate::state::clients::ClientRecord;

/// The longest name of a client or a library.
const LABEL_BYTES_MAX: usize = 4 << 10;

const SUBCOMMANDS: &[&str] = &[
    "caching",
    "capa",
    "getname",
    "getredir",
    "id",
    "info",
    "kill",
    "list",
    "no-evict",
    "no-touch",
    "reply",
    "setinfo",
    "setname",
    "tracking",
    "trackinginfo",
    "unblock",
];

/// Runs `CLIENT` with the arguments after its name.
pub(super) async fn run(socket: &mut ClientSocket, args: &[Bytes]) -> CommandResult {
    let record = socket.record.clone();
    let labels = &record.labels;
    match (quoted(&args[0]).to_lowercase().as_str(), &args[1..]) {
        ("id", []) => return Ok(RespReply::Integer(socket.record.id as i64)),
        (name @ ("caching" | "getredir" | "tracking" | "trackinginfo"), args) => {
            return tracking::run(socket, name, args).await;
        }
        ("getname", []) => {
            let name = labels.borrow().name.clone();
            return Ok(RespReply::value(Some(name).filter(|it| !it.is_empty())));
        }
        ("info", []) => return Ok(text(socket.record.describe(&socket.server.user.name, false))),
        ("list", filters) => {
            let describe = |server: &RespServer, it: &ClientRecord| {
                it.describe(&server.user.name, server.is_blocked(it.id))
            };
            let lines = visit_clients(socket, filters, false, describe).await?;
            return Ok(text(lines.into_values().collect()));
        }
        ("kill", [address]) => {
            let filters = [Bytes::from_static(b"addr"), address.clone()];
            if kill_clients(socket, &filters, false).await? == 0 {
                return Err(RespReply::error("ERR No such client"));
            }
        }
        ("kill", filters @ [_, ..]) => {
            return kill_clients(socket, filters, true).await.map(RespReply::Integer);
        }
        ("unblock", [id, reason @ ..]) if reason.len() <= 1 => {
            return unblock(&socket.server, id, reason.first());
        }
        ("setname", [name]) => labels.borrow_mut().name = checked_name(name)?,
        ("setinfo", [field, value]) if is_keyword(field, "lib-name") => {
            labels.borrow_mut().library = checked_label("lib-name", value)?;
        }
        ("setinfo", [field, value]) if is_keyword(field, "lib-ver") => {
            labels.borrow_mut().library_version = checked_label("lib-ver", value)?;
        }
        ("setinfo", [field, _]) => {
            return Err(RespReply::error(format!("ERR Unrecognized option '{}'", quoted(field))));
        }
        ("no-evict", [switch]) => labels.borrow_mut().no_evict = is_on(switch)?,
        ("no-touch", [switch]) => labels.borrow_mut().no_touch = is_on(switch)?,
        ("reply", [mode]) => socket.unanswered.set_mode(match is_keyword(mode, "skip") {
            true => ClientReplyMode::Skip,
            false if is_on(mode)? => ClientReplyMode::On,
            false => ClientReplyMode::Off,
        }),
        // As in Valkey, unknown capabilities are ignored.
        ("capa", [_, ..]) => {}
        ("help", []) => return Ok(help("CLIENT")),
        _ => return Err(unknown_subcommand("client", &args[0], SUBCOMMANDS)),
    }
    Ok(RespReply::OK)
}

/// Calls `visit` for each client that matches, on the client's thread, and returns the results
/// by ID. `skips_caller` is the default of `SKIPME`.
async fn visit_clients<T: Send + 'static>(
    socket: &ClientSocket,
    filters: &[Bytes],
    skips_caller: bool,
    visit: impl Fn(&RespServer, &ClientRecord) -> T + Clone + Send + 'static,
) -> Result<BTreeMap<u64, T>, RespReply> {
    let filter = Arc::new(ClientFilter::parse(filters, &socket.server.user.name)?);
    let skipped = filter.skips_caller.unwrap_or(skips_caller).then_some(socket.record.id);
    let results = socket.server.call_all(move |server| {
        let mut clients = server.registry.all();
        clients.retain(|it| Some(it.id) != skipped && filter.matches(it, server.is_blocked(it.id)));
        Vec::from_iter(clients.iter().map(|it| (it.id, visit(server, it))))
    });
    Ok(results.await.into_iter().flatten().collect())
}

async fn kill_clients(
    socket: &mut ClientSocket,
    filters: &[Bytes],
    skips_caller: bool,
) -> Result<i64, RespReply> {
    let caller = socket.record.id;
    let kill = move |server: &RespServer, client: &ClientRecord| {
        if client.id != caller {
            server.registry.kill(client);
        }
    };
    let killed = visit_clients(socket, filters, skips_caller, kill).await?;
    // The caller still gets the reply.
    socket.is_closing |= killed.contains_key(&caller);
    Ok(killed.len() as i64)
}

/// `CLIENT UNBLOCK id [TIMEOUT | ERROR]`.
fn unblock(server: &RespServer, id: &Bytes, reason: Option<&Bytes>) -> CommandResult {
    let reply = match reason {
        Some(reason) if is_keyword(reason, "error") => {
            RespReply::error("UNBLOCKED client unblocked via CLIENT UNBLOCK")
        }
        Some(reason) if !is_keyword(reason, "timeout") => {
            return Err(RespReply::error("ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR"));
        }
        _ => RespReply::NullArray,
    };
    let id = u64::try_from(number(id)?);
    Ok(RespReply::Integer(id.is_ok_and(|id| server.cluster.blocked.unblock(id, reply)).into()))
}

fn text(text: String) -> RespReply {
    RespReply::Verbatim { format: *b"txt", text: text.into() }
}

fn is_on(arg: &[u8]) -> Result<bool, RespReply> {
    choice(arg, &[("off", false), ("on", true)]).ok_or_else(syntax_error)
}

pub(super) fn checked_name(name: &[u8]) -> Result<Bytes, RespReply> {
    checked_label("Client names", name)
}

fn checked_label(subject: &str, label: &[u8]) -> Result<Bytes, RespReply> {
    let cause = if label.len() > LABEL_BYTES_MAX {
        format!("be longer than {LABEL_BYTES_MAX} bytes")
    } else if !label.iter().all(u8::is_ascii_graphic) {
        "contain spaces, newlines or special characters".to_owned()
    } else {
        return Ok(Bytes::copy_from_slice(label));
    };
    Err(RespReply::error(format!("ERR {subject} cannot {cause}.")))
}

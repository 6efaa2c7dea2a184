//! Losses, in words and as JSON, and the commands of administrators about them: `admin recover`,
//! which goes on from the old copy that a server's disk holds, and `admin accept-loss`.

use std::fmt::Write;
use std::thread;

use serde_json::{Value, json};
use tandem_client::block_on;
use tandem_metaserver::rebuild::sets_in_words;
use tandem_os::clock;
use tandem_protocol::message::{ClusterAnswer, ClusterRefusal, ClusterRequest, OldCopy, SetLoss};
use tandem_protocol::time::Span;
use tandem_protocol::types::{KeySet, Op, ServerId};
use tandem_server::Format;
use tandem_server::{Exit, say};
use time::OffsetDateTime;

use super::operate::{POLL, ask, misfit};
use super::watch::stamp;
use super::{Context, Failure, ReviveSets, report};

/// What `status` says of losses; nothing where there are none.
pub(super) fn words(losses: &[SetLoss]) -> String {
    let mut text = String::new();
    let sets = |wanted: &dyn Fn(&SetLoss) -> bool| {
        losses.iter().filter(|it| wanted(it)).map(|it| it.set).collect::<Vec<KeySet>>()
    };
    for loss in losses {
        if let Some(gone) = loss.gone {
            // Writing to a string does not fail.
            let _ = writeln!(
                text,
                "key set {}: ACKNOWLEDGED WRITES WERE LOST after op {}, through at least op {}; \
                 to clear this warning, run `tandem admin accept-loss {}`",
                loss.set.0, gone.after.0, gone.through.0, loss.set.0
            );
        }
    }
    let mut holders: Vec<ServerId> =
        losses.iter().flat_map(|it| it.copies.iter().map(|(server, _)| *server)).collect();
    holders.sort_unstable();
    holders.dedup();
    for server in holders {
        let held = sets(&|it| it.copies.iter().any(|(id, _)| *id == server));
        let _ = writeln!(
            text,
            "server {} has a stale replica of lost {}; to see its age, run `tandem admin recover \
             --all --from {}`",
            server.0,
            sets_in_words(&held),
            server.0
        );
    }
    let bare = sets(&|it| it.lost && it.copies.is_empty());
    if !bare.is_empty() {
        let _ = writeln!(
            text,
            "no running server has a replica of lost {}; start a server that has one on disk, or \
             discard the data with `tandem admin revive`",
            sets_in_words(&bare)
        );
    }
    if text.is_empty() { text } else { format!("\n{text}") }
}

/// Says what `status` says, where everything is served: acknowledged writes may be gone.
pub(super) fn warn(context: &Context) {
    let reason = match block_on(context.client.request(ClusterRequest::Losses, context.timeout)) {
        Ok(ClusterAnswer::Losses(losses)) if losses.is_empty() => return,
        Ok(ClusterAnswer::Losses(losses)) => {
            return say(format_args!("tandem: {}", words(&losses).trim()));
        }
        Ok(ClusterAnswer::Refused(ClusterRefusal::Older)) => return,
        Ok(ClusterAnswer::Refused(refused)) => super::operate::refusal(refused).words,
        Ok(_) => "unexpected response from the metaserver".to_owned(),
        Err(error) => error.to_string(),
    };
    say(format_args!("tandem: could not check for lost writes: {reason}"));
}

/// For programs: what is lost of one key set.
pub(super) fn json(loss: &SetLoss) -> Value {
    let copy = |(server, it): &(ServerId, OldCopy)| {
        json!({
            "server": server.0,
            "epoch": it.end.epoch.0,
            "op": it.end.op.0,
            "written": it.written,
        })
    };
    json!({
        "committed": (loss.committed > Op(0)).then_some(loss.committed.0),
        "old_copies": loss.copies.iter().map(copy).collect::<Vec<Value>>(),
        "gone": loss.gone.map(|it| json!({ "after": it.after.0, "through": it.through.0 })),
    })
}

/// What the disk of a server holds of a lost set, for a person who has to choose.
fn held(loss: &SetLoss, copy: &OldCopy) -> String {
    let mut words = format!(
        "key set {}: the replica ends at op {} of epoch {}",
        loss.set.0, copy.end.op.0, copy.end.epoch.0
    );
    let written = copy.written.and_then(|it| OffsetDateTime::from_unix_timestamp(it).ok());
    if let Some(written) = written {
        let _ = write!(words, ", last modified {}", stamp(written));
    }
    let committed = loss.committed;
    if committed > copy.end.op {
        let _ = write!(words, "; acknowledged writes up to op {} are missing", committed.0);
    } else if committed == Op(0) {
        words.push_str("; the number of missing acknowledged writes is unknown");
    }
    words
}

/// Goes on from what `from` holds of lost key sets; without consent it says what that is.
pub(super) fn recover(
    context: &Context,
    sets: ReviveSets,
    from: ServerId,
    accept_loss: bool,
) -> Result<Exit, Failure> {
    let ClusterAnswer::Losses(losses) =
        block_on(ask(context, ClusterRequest::Losses, context.timeout))?
    else {
        return misfit();
    };
    let copy = |loss: &SetLoss| loss.copies.iter().find(|it| it.0 == from).map(|it| it.1);
    let wanted = |loss: &SetLoss| match sets {
        ReviveSets::One(set) => loss.set == set,
        ReviveSets::AllLost => true,
    };
    let found: Vec<(&SetLoss, OldCopy)> = losses
        .iter()
        .filter(|it| it.lost && wanted(it))
        .filter_map(|it| Some((it, copy(it)?)))
        .collect();
    if found.is_empty() {
        let refusal = match sets {
            ReviveSets::One(set) if losses.iter().any(|it| it.set == set && it.lost) => {
                ClusterRefusal::NoOldCopy { set, server: from }
            }
            ReviveSets::One(set) => ClusterRefusal::NotLost(set),
            ReviveSets::AllLost => {
                let words = format!("server {} has no replica of any lost key set", from.0);
                return Err(Failure { exit: Exit::Refused, words });
            }
        };
        return Err(super::operate::refusal(refusal));
    }
    if accept_loss {
        take_back(context, from, found.iter().map(|(loss, _)| loss.set).collect())?;
    }
    match context.format {
        Format::Json => {
            let sets: Vec<Value> = found
                .iter()
                .map(|(loss, _)| json!({ "set": loss.set.0, "loss": json(loss) }))
                .collect();
            report::print(&json!({ "recovered": accept_loss, "sets": sets }))?;
        }
        Format::People => {
            for (loss, copy) in &found {
                report::line(held(loss, copy))?;
            }
        }
    }
    if accept_loss {
        return Ok(Exit::Done);
    }
    let words = format!(
        "nothing was changed; add --accept-loss to recover from the replicas on server {} and \
         discard all other replicas of these key sets",
        from.0
    );
    Err(Failure { exit: Exit::Refused, words })
}

/// Asks until every one of these sets is open again.
fn take_back(context: &Context, from: ServerId, sets: Vec<KeySet>) -> Result<(), Failure> {
    let until = clock::now() + Span::from(context.timeout);
    let mut left = sets;
    loop {
        let mut waiting = Vec::new();
        for set in left {
            let within = until.since(clock::now()).into();
            match block_on(ask(context, ClusterRequest::TakeBack { set, from }, within))? {
                ClusterAnswer::TakingBack { done: true } => {}
                ClusterAnswer::TakingBack { done: false } => waiting.push(set),
                _ => return misfit(),
            }
        }
        if waiting.is_empty() {
            return Ok(());
        }
        left = waiting;
        let rest = until.since(clock::now());
        if rest == Span::ZERO {
            let words = format!(
                "timed out waiting for server {} to recover {}; check the outcome with `tandem \
                 status`",
                from.0,
                sets_in_words(&left)
            );
            return Err(Failure { exit: Exit::Unknown, words });
        }
        thread::sleep(POLL.min(rest.into()));
    }
}

/// Takes note of acknowledged writes that are gone.
pub(super) fn accept(context: &Context, sets: ReviveSets) -> Result<Exit, Failure> {
    let sets = match sets {
        ReviveSets::One(set) => vec![set],
        ReviveSets::AllLost => Vec::new(),
    };
    match block_on(ask(context, ClusterRequest::AcceptLoss { sets }, context.timeout))? {
        ClusterAnswer::LossAccepted => {}
        _ => return misfit(),
    }
    match context.format {
        Format::Json => report::print(&json!({ "accepted": true }))?,
        Format::People => report::line("data loss accepted; `tandem status` no longer reports it")?,
    }
    Ok(Exit::Done)
}

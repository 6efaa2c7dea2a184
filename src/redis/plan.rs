//! What a command asks for: steps on keys, reads and writes that belong together, or something of
//! the connection itself.

use bytes::Bytes;
use tandem_client::{Action, Error, Lifetime, Only, Transaction, Update};
use tandem_protocol::message::Updated;
use tandem_protocol::types::Written;

use super::number::{float, sum};
use super::reply::Reply;
use super::script::Script;
use super::step::{Deed, Outcome, Step, rejected};
use super::subscriptions::Topic;

/// A command that is well formed.
#[derive(Clone, Debug, PartialEq)]
pub enum Plan {
    Reply(Reply),
    One(Step),
    /// Steps of one kind on several keys.
    Each(Vec<Step>, Join),
    Together(Together),
    /// A script.
    Eval(Script),
    /// It looks at all keys.
    Keys(Keys),
    /// It concerns the connection or the side-car, which read its words themselves.
    Own(Own, Vec<Bytes>),
}

/// How the replies of several steps become one.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Join {
    List,
    Sum,
    /// `OK` unless one failed.
    Ok,
}

impl Join {
    #[must_use]
    pub fn reply(self, replies: Vec<Reply>) -> Reply {
        if let Some(error) = replies.iter().find(|it| matches!(it, Reply::Error(_))) {
            return error.clone();
        }
        let number = |it: &Reply| if let Reply::Number(number) = it { *number } else { 0 };
        match self {
            Join::List => Reply::List(replies),
            Join::Sum => Reply::Number(replies.iter().map(number).sum()),
            Join::Ok => Reply::OK,
        }
    }
}

/// Reads and writes that happen at one moment.
#[derive(Clone, Debug, PartialEq)]
pub enum Together {
    /// Answers with the value, and then changes it.
    ReadThen {
        key: Bytes,
        update: Update,
        operand: Bytes,
    },
    /// Adds to a number with a fraction.
    AddFloat {
        key: Bytes,
        by: Bytes,
    },
    /// Stores all if none is there.
    PutNew(Vec<(Bytes, Bytes)>),
    /// Moves a value with its lifetime; with `only_new` not onto another one.
    Rename {
        from: Bytes,
        to: Bytes,
        only_new: bool,
    },
    Copy {
        from: Bytes,
        to: Bytes,
        replace: bool,
    },
}

/// What looks at all keys.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Keys {
    Matching(Bytes),
    Scan { cursor: u64, pattern: Bytes, count: u32, is_other_type: bool },
    Count,
    Random,
    DeleteAll,
}

/// What concerns the connection or the side-car.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Own {
    Auth,
    Client,
    Command,
    Config,
    Discard,
    Exec,
    Hello,
    Info,
    Multi,
    Quit,
    Reset,
    Subscribe(Topic),
    Unsubscribe(Topic),
    Unwatch,
    Wait,
    Watch,
}

/// Does a plan on a transaction's draft.
///
/// # Errors
/// A key could not be read.
pub async fn draft(plan: &Plan, draft: &mut Transaction) -> Result<Reply, Error> {
    Ok(match plan {
        Plan::Reply(reply) => reply.clone(),
        Plan::One(it) => step(it, draft).await?,
        Plan::Each(steps, join) => {
            let mut replies = Vec::with_capacity(steps.len());
            for it in steps {
                replies.push(step(it, draft).await?);
            }
            join.reply(replies)
        }
        Plan::Together(it) => it.draft(draft).await?,
        Plan::Eval(script) => script.run(draft).await?,
        Plan::Keys(_) | Plan::Own(..) => {
            Reply::error("ERR this command is not allowed in a transaction")
        }
    })
}

async fn step(step: &Step, draft: &mut Transaction) -> Result<Reply, Error> {
    let key = &step.key;
    let outcome = match &step.deed {
        Deed::Get => Outcome::Value(draft.get(key.clone()).await?),
        Deed::Measure => match draft.look(key).await? {
            Some((value, left)) => {
                let left = left.map(std::time::Duration::from_millis);
                Outcome::Measure(Some(value.len() as u64), left)
            }
            None => Outcome::Measure(None, None),
        },
        Deed::Put(value, ttl_ms) => {
            draft.overwrite(key, value.clone(), *ttl_ms);
            Outcome::Done(1)
        }
        Deed::Delete if draft.delete(key.clone()).await? => Outcome::Done(1),
        Deed::Delete => Outcome::Unmet,
        Deed::Add(by) => {
            let update = Update { only: Only::Always, action: Action::Increment(*by) };
            return Ok(update_reply(step, draft.update(key, &update, &Bytes::new()).await?));
        }
        Deed::Update(update, operand) => {
            return Ok(update_reply(step, draft.update(key, update, operand).await?));
        }
    };
    Ok(step.tell.reply(outcome))
}

fn update_reply(step: &Step, updated: Updated) -> Reply {
    step.tell.reply(match updated {
        Updated::Changed(_, Written::Counter(number)) => Outcome::Done(number),
        Updated::Changed(..) | Updated::Same => Outcome::Done(1),
        Updated::Unmet => Outcome::Unmet,
        Updated::TooLong => return too_long(),
        Updated::Rejected(reason) => return rejected(reason),
    })
}

fn too_long() -> Reply {
    Reply::error("ERR string exceeds maximum allowed size")
}

impl Together {
    async fn draft(&self, draft: &mut Transaction) -> Result<Reply, Error> {
        Ok(match self {
            Together::ReadThen { key, update, operand } => {
                let value = draft.get(key.clone()).await?;
                match draft.update(key, update, operand).await? {
                    Updated::TooLong => too_long(),
                    _ => Reply::value(value),
                }
            }
            Together::AddFloat { key, by } => {
                let value = draft.get(key.clone()).await?.unwrap_or(Bytes::from_static(b"0"));
                if float(&value).and(float(by)).is_none() {
                    return Ok(Reply::error("ERR value is not a valid float"));
                }
                let Some(sum) = sum(&value, by) else {
                    return Ok(Reply::error("ERR increment would produce NaN or Infinity"));
                };
                draft.put(key.clone(), sum.clone(), Lifetime::Unchanged).await?;
                Reply::text(sum)
            }
            Together::PutNew(pairs) => {
                for (key, _) in pairs {
                    if draft.get(key.clone()).await?.is_some() {
                        return Ok(Reply::Number(0));
                    }
                }
                for (key, value) in pairs {
                    draft.put(key.clone(), value.clone(), Lifetime::Endless).await?;
                }
                Reply::Number(1)
            }
            Together::Rename { from, to, only_new } => {
                let Some(found) = draft.look(from).await? else {
                    return Ok(Reply::error("ERR no such key"));
                };
                let told = if *only_new { Reply::Number(1) } else { Reply::OK };
                if *only_new && draft.get(to.clone()).await?.is_some() {
                    return Ok(Reply::Number(0));
                }
                if from != to {
                    place(draft, to, found).await?;
                    draft.delete(from.clone()).await?;
                }
                told
            }
            Together::Copy { from, to, replace } => {
                let Some(found) = draft.look(from).await? else { return Ok(Reply::Number(0)) };
                if !replace && draft.get(to.clone()).await?.is_some() {
                    return Ok(Reply::Number(0));
                }
                place(draft, to, found).await?;
                Reply::Number(1)
            }
        })
    }
}

/// Stores a value with the time that it has left.
async fn place(
    draft: &mut Transaction,
    key: &Bytes,
    (value, left): (Bytes, Option<u64>),
) -> Result<(), Error> {
    let lifetime = left.map_or(Lifetime::Endless, Lifetime::Milliseconds);
    draft.put(key.clone(), value, lifetime).await
}

//! `txn`: several steps on keys of one key set, all at one moment or not at all.

use bytes::Bytes;
use serde_json::{Value, json};
use tandem_client::{Commit, CommitError, Lifetime, Transaction, block_on};
use tandem_os::clock;
use tandem_protocol::text;
use tandem_protocol::time::Span;
use tandem_protocol::types::Key;
use tandem_server::Exit;
use tandem_server::Format;

use super::{Context, Failure, report};

/// A step, as a person writes it: `put KEY VALUE`.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Step {
    Get(Key),
    Put(Key, Bytes),
    Delete(Key),
    Incr(Key, i64),
    /// The key must have this value; without one it must not be there.
    Expect(Key, Option<Bytes>),
}

/// What a step returned.
enum Told {
    Value(Option<Bytes>),
    Number(i64),
    Done,
}

impl Step {
    /// The step that a person means.
    ///
    /// # Errors
    /// Words for that person. They name no value: it may be a secret.
    pub fn read(line: &[u8]) -> Result<Step, String> {
        let words = words(line)?;
        let name = words.first().map(|it| it.to_ascii_lowercase()).unwrap_or_default();
        let key = |at: usize| match words.get(at) {
            Some(key) if !key.is_empty() => Ok(key.clone()),
            Some(_) | None => Err("the step needs a key, as in `get greeting`".to_owned()),
        };
        match (&name[..], words.len()) {
            (b"get", 2) => Ok(Step::Get(key(1)?)),
            (b"put" | b"set", 3) => Ok(Step::Put(key(1)?, words[2].clone())),
            (b"delete" | b"del", 2) => Ok(Step::Delete(key(1)?)),
            (b"incr", 2) => Ok(Step::Incr(key(1)?, 1)),
            (b"incr", 3) => {
                let by = std::str::from_utf8(&words[2]).ok().and_then(|it| it.parse().ok());
                by.map_or_else(
                    || Err("the increment of `incr` must be a 64-bit integer".to_owned()),
                    |by| Ok(Step::Incr(key(1)?, by)),
                )
            }
            (b"expect", 3) => Ok(Step::Expect(key(1)?, Some(words[2].clone()))),
            (b"absent", 2) => Ok(Step::Expect(key(1)?, None)),
            _ => {
                Err("expected `get KEY`, `put KEY VALUE`, `delete KEY`, `incr KEY [BY]`, `expect \
                     KEY VALUE` or `absent KEY`; quote each step, and use inner quotes for a \
                     value with spaces"
                    .to_owned())
            }
        }
    }

    /// Does the step on a draft; none if it expects something else.
    async fn draft(&self, draft: &mut Transaction) -> Result<Option<Told>, Failure> {
        Ok(Some(match self {
            Step::Get(key) => Told::Value(draft.get(key.clone()).await?),
            Step::Put(key, value) => {
                draft.put(key.clone(), value.clone(), Lifetime::Endless).await?;
                Told::Done
            }
            Step::Delete(key) => {
                draft.delete(key.clone()).await?;
                Told::Done
            }
            Step::Incr(key, by) => {
                let value = draft.get(key.clone()).await?.unwrap_or(Bytes::from_static(b"0"));
                let number = std::str::from_utf8(&value).ok().and_then(|it| it.parse::<i64>().ok());
                let Some(sum) = number.and_then(|it| it.checked_add(*by)) else {
                    let name = text::named(key);
                    let words = format!(
                        "the value of {name} is not a 64-bit integer, or the increment would \
                         overflow"
                    );
                    return Err(Failure { exit: Exit::Refused, words });
                };
                draft.put(key.clone(), sum.to_string(), Lifetime::Unchanged).await?;
                Told::Number(sum)
            }
            Step::Expect(key, value) if draft.get(key.clone()).await? == *value => Told::Done,
            Step::Expect(..) => return Ok(None),
        }))
    }
}

/// The words of a line. Spaces separate them, except in single or double quotes; `$'...'` has
/// escapes, as everywhere on the command line.
fn words(line: &[u8]) -> Result<Vec<Bytes>, String> {
    let mut words = Vec::new();
    let mut rest = line.trim_ascii();
    while let Some(&first) = rest.first() {
        let open =
            if rest.starts_with(b"$'") { 2 } else { usize::from(matches!(first, b'\'' | b'"')) };
        let close = if open == 2 { b'\'' } else { first };
        let mut is_escaped = false;
        let ends = |byte: &u8| {
            let is_end =
                !is_escaped && if open > 0 { *byte == close } else { byte.is_ascii_whitespace() };
            is_escaped = open == 2 && *byte == b'\\' && !is_escaped;
            is_end
        };
        let length = rest[open..].iter().position(ends);
        let Some(length) = length.or((open == 0).then_some(rest.len())) else {
            return Err("unterminated quote".to_owned());
        };
        let (word, behind) = rest.split_at((open + length + usize::from(open > 0)).min(rest.len()));
        words.push(match open {
            0 => Bytes::copy_from_slice(word),
            1 => Bytes::copy_from_slice(&word[1..word.len() - 1]),
            _ => text::read(word)?.into_owned().into(),
        });
        rest = behind.trim_ascii_start();
    }
    Ok(words)
}

/// Does all steps. If another client gets ahead, it begins again.
pub(super) fn run(context: &Context, steps: &[Step]) -> Result<Exit, Failure> {
    let until = clock::now() + Span::from(context.timeout);
    block_on(async {
        loop {
            let mut draft = context.session().transaction();
            let mut told = Vec::with_capacity(steps.len());
            for (number, step) in (1..).zip(steps) {
                match step.draft(&mut draft).await? {
                    Some(result) => told.push(result),
                    None => return unmet(context, number),
                }
            }
            match draft.commit().await {
                Ok(Commit::Done { .. }) => return tell(context, &told),
                Ok(Commit::Conflict) if clock::now() < until => {}
                Ok(Commit::Conflict) => {
                    let words = "the transaction timed out after repeated conflicts with other \
                                 clients; it had no effect and is safe to retry";
                    return Err(Failure { exit: Exit::Unavailable, words: words.to_owned() });
                }
                Err(CommitError::Failed(error)) => return Err(error.into()),
                Err(apart) => {
                    let words = format!(
                        "{apart}; give them the same hash tag, as in {{tag}}a and {{tag}}b, which \
                         requires `hash_tags` in cluster.toml"
                    );
                    return Err(Failure { exit: Exit::Refused, words });
                }
            }
        }
    })
}

fn unmet(context: &Context, step: usize) -> Result<Exit, Failure> {
    let json = || json!({ "done": false, "unmet": step });
    context.tell(json, &format!("not committed: the condition in step {step} failed"))?;
    Ok(Exit::NotFound)
}

fn tell(context: &Context, told: &[Told]) -> Result<Exit, Failure> {
    if context.format == Format::Json {
        let object = |it: &Told| match it {
            Told::Value(Some(value)) => report::bytes("value", value).into(),
            Told::Value(None) => json!({ "value": null }),
            Told::Number(number) => json!({ "value": number }),
            Told::Done => json!({}),
        };
        let results: Vec<Value> = told.iter().map(object).collect();
        report::print(&json!({ "done": true, "results": results }))?;
        return Ok(Exit::Done);
    }
    for it in told {
        match it {
            Told::Value(Some(value)) => report::line(text::shown(value))?,
            Told::Value(None) => report::line("(no such key)")?,
            Told::Number(number) => report::line(number)?,
            Told::Done => {}
        }
    }
    report::line("committed")?;
    Ok(Exit::Done)
}

#[cfg(test)]
mod tests {
    //! Goal: a line means the step that a person would say it does.
    //! Method: lines with every kind of quotes, and lines that mean nothing.

    use super::*;

    #[test]
    fn lines_are_steps() {
        let bytes = |text: &'static str| Bytes::from_static(text.as_bytes());
        for (line, step) in [
            ("get a", Step::Get(bytes("a"))),
            (" PUT a  'b c' ", Step::Put(bytes("a"), bytes("b c"))),
            ("put a \"it's\"", Step::Put(bytes("a"), bytes("it's"))),
            (r"put a $'x\n\'y'", Step::Put(bytes("a"), bytes("x\n'y"))),
            ("put a ''", Step::Put(bytes("a"), bytes(""))),
            ("incr n", Step::Incr(bytes("n"), 1)),
            ("incr n -5", Step::Incr(bytes("n"), -5)),
            ("expect a 1", Step::Expect(bytes("a"), Some(bytes("1")))),
            ("absent a", Step::Expect(bytes("a"), None)),
        ] {
            assert_eq!(Step::read(line.as_bytes()), Ok(step), "{line}");
        }
        for wrong in ["", "get", "get ''", "put a", "put a 'b", "incr n much", "store a b"] {
            assert!(Step::read(wrong.as_bytes()).is_err(), "{wrong}");
        }
    }
}

//! `tandem txn`: runs an optimistic transaction on keys of one key set.

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;

use bytes::Bytes;
use serde_json::{Value, json};
use tandem_client::{Commit, CommitError, Lifetime, Transaction, block_on};
use tandem_os::clock;
use tandem_protocol::text;
use tandem_protocol::time::Span;
use tandem_protocol::types::Key;
use tandem_server::Exit;

use crate::command::{CliCommand, ClientTask, ValidatedTask};
use crate::context::CommandContext;
use crate::failure::CommandError;
use crate::output::{self, OutputFormat};
use crate::parser::globals::GlobalOptions;

/// Run an atomic transaction on keys of one key set.
///
/// All keys must belong to the same key set. If a condition fails, nothing is written and the
/// exit code is 1.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// Operations and conditions, each quoted as one argument: 'get KEY', 'put KEY VALUE',
    /// 'delete KEY', 'incr KEY [BY]', 'expect KEY VALUE' or 'absent KEY'.
    #[arg(required = true, value_name = "STEP")]
    steps: Vec<OsString>,
}

const EXAMPLES: &str = "\
Examples:
  tandem txn 'absent order/7' 'put order/7 open'
  tandem txn 'expect order/7 open' 'put order/7 paid' 'get order/7' -o json

Transactions on several keys:
  Create the cluster with hash_tags = true in cluster.toml. Keys with the same
  tag in braces then belong to the same key set:

  tandem txn 'expect {7}state open' 'put {7}state paid' 'incr {7}version'";

impl CliCommand for Args {
    fn validate(self, _: &GlobalOptions) -> Result<ValidatedTask, String> {
        let steps = self.steps.iter().map(|it| TxnStep::parse(it.as_bytes()));
        Ok(ValidatedTask::client(TxnTask { steps: steps.collect::<Result<_, _>>()? }))
    }
}

#[derive(Debug)]
struct TxnTask {
    steps: Vec<TxnStep>,
}

impl ClientTask for TxnTask {
    fn run(&self, context: &CommandContext) -> Result<Exit, CommandError> {
        let steps = &self.steps;
        // A conflict with another client restarts the transaction, until the timeout expires.
        let deadline = clock::now() + Span::from(context.timeout);
        block_on(async {
            loop {
                let mut transaction = context.session().transaction();
                let mut results = Vec::with_capacity(steps.len());
                for (number, step) in (1..).zip(steps) {
                    match step.apply(&mut transaction).await? {
                        Some(result) => results.push(result),
                        None => return print_failed_condition(context, number),
                    }
                }
                match transaction.commit().await {
                    Ok(Commit::Done { .. }) => return print_results(context, &results),
                    Ok(Commit::Conflict) if clock::now() < deadline => {}
                    Ok(Commit::Conflict) => {
                        let message = "the transaction timed out after repeated conflicts with \
                                       other clients; it had no effect and is safe to retry";
                        return Err(CommandError {
                            exit: Exit::Unavailable,
                            message: message.to_owned(),
                        });
                    }
                    Err(CommitError::Failed(error)) => return Err(error.into()),
                    Err(cross_shard) => {
                        let message = format!(
                            "{cross_shard}; give them the same hash tag, as in {{tag}}a and \
                             {{tag}}b, which requires `hash_tags` in cluster.toml"
                        );
                        return Err(CommandError { exit: Exit::Refused, message });
                    }
                }
            }
        })
    }
}

/// An operation or a condition, such as `put KEY VALUE`.
#[derive(Clone, Debug, Eq, PartialEq)]
enum TxnStep {
    Get(Key),
    Put(Key, Bytes),
    Delete(Key),
    Incr(Key, i64),
    /// The key must have this value; none means that the key must not exist.
    Expect(Key, Option<Bytes>),
}

/// The result of a step.
enum TxnStepResult {
    Value(Option<Bytes>),
    Number(i64),
    Done,
}

impl TxnStep {
    /// Parses a step. An error does not quote the step, which may contain a secret.
    fn parse(line: &[u8]) -> Result<TxnStep, String> {
        let words = split(line)?;
        let name = words.first().map(|it| it.to_ascii_lowercase()).unwrap_or_default();
        let key = |at: usize| match words.get(at) {
            Some(key) if !key.is_empty() => Ok(key.clone()),
            Some(_) | None => Err("the step needs a key, as in `get greeting`".to_owned()),
        };
        match (&name[..], words.len()) {
            (b"get", 2) => Ok(TxnStep::Get(key(1)?)),
            (b"put" | b"set", 3) => Ok(TxnStep::Put(key(1)?, words[2].clone())),
            (b"delete" | b"del", 2) => Ok(TxnStep::Delete(key(1)?)),
            (b"incr", 2) => Ok(TxnStep::Incr(key(1)?, 1)),
            (b"incr", 3) => {
                let by = std::str::from_utf8(&words[2]).ok().and_then(|it| it.parse().ok());
                by.map_or_else(
                    || Err("the increment of `incr` must be a 64-bit integer".to_owned()),
                    |by| Ok(TxnStep::Incr(key(1)?, by)),
                )
            }
            (b"expect", 3) => Ok(TxnStep::Expect(key(1)?, Some(words[2].clone()))),
            (b"absent", 2) => Ok(TxnStep::Expect(key(1)?, None)),
            _ => {
                Err("expected `get KEY`, `put KEY VALUE`, `delete KEY`, `incr KEY [BY]`, `expect \
                     KEY VALUE` or `absent KEY`; quote each step, and use inner quotes for a \
                     value with spaces"
                    .to_owned())
            }
        }
    }

    /// Applies the step to `transaction`. Returns none if the step is a condition that fails.
    async fn apply(
        &self,
        transaction: &mut Transaction,
    ) -> Result<Option<TxnStepResult>, CommandError> {
        Ok(Some(match self {
            TxnStep::Get(key) => TxnStepResult::Value(transaction.get(key.clone()).await?),
            TxnStep::Put(key, value) => {
                transaction.put(key.clone(), value.clone(), Lifetime::Endless).await?;
                TxnStepResult::Done
            }
            TxnStep::Delete(key) => {
                transaction.delete(key.clone()).await?;
                TxnStepResult::Done
            }
            TxnStep::Incr(key, by) => {
                let value = transaction.get(key.clone()).await?.unwrap_or(Bytes::from_static(b"0"));
                let number = std::str::from_utf8(&value).ok().and_then(|it| it.parse::<i64>().ok());
                let Some(sum) = number.and_then(|it| it.checked_add(*by)) else {
                    let name = text::in_quotes(key);
                    let message = format!(
                        "the value of {name} is not a 64-bit integer, or the increment would \
                         overflow"
                    );
                    return Err(CommandError { exit: Exit::Refused, message });
                };
                transaction.put(key.clone(), sum.to_string(), Lifetime::Unchanged).await?;
                TxnStepResult::Number(sum)
            }
            TxnStep::Expect(key, value) if transaction.get(key.clone()).await? == *value => {
                TxnStepResult::Done
            }
            TxnStep::Expect(..) => return Ok(None),
        }))
    }
}

/// Splits a step at white space outside of quotes. `$'...'` has escapes, as in other arguments.
fn split(line: &[u8]) -> Result<Vec<Bytes>, String> {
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
        let (word, after) = rest.split_at((open + length + usize::from(open > 0)).min(rest.len()));
        words.push(match open {
            0 => Bytes::copy_from_slice(word),
            1 => Bytes::copy_from_slice(&word[1..word.len() - 1]),
            _ => text::unescaped(word)?.into_owned().into(),
        });
        rest = after.trim_ascii_start();
    }
    Ok(words)
}

fn print_failed_condition(context: &CommandContext, step: usize) -> Result<Exit, CommandError> {
    let json = || json!({ "done": false, "unmet": step });
    context.print(json, &format!("not committed: the condition in step {step} failed"))?;
    Ok(Exit::NotFound)
}

fn print_results(
    context: &CommandContext,
    results: &[TxnStepResult],
) -> Result<Exit, CommandError> {
    if context.format == OutputFormat::Json {
        let object = |it: &TxnStepResult| match it {
            TxnStepResult::Value(Some(value)) => output::bytes_field("value", value).into(),
            TxnStepResult::Value(None) => json!({ "value": null }),
            TxnStepResult::Number(number) => json!({ "value": number }),
            TxnStepResult::Done => json!({}),
        };
        let objects: Vec<Value> = results.iter().map(object).collect();
        output::json(&json!({ "done": true, "results": objects }))?;
        return Ok(Exit::Success);
    }
    for it in results {
        match it {
            TxnStepResult::Value(Some(value)) => output::line(text::escaped(value))?,
            TxnStepResult::Value(None) => output::line("(no such key)")?,
            TxnStepResult::Number(number) => output::line(number)?,
            TxnStepResult::Done => {}
        }
    }
    output::line("committed")?;
    Ok(Exit::Success)
}

#[cfg(test)]
mod tests {
    //! Goal: each argument is parsed as the step that it describes, or is rejected.
    //! Method: steps with every kind of quoting, and invalid steps.

    use super::*;
    use crate::parser::testing::{client, error, parse_line, parse_words};

    #[test]
    fn each_argument_is_one_step() {
        let steps = vec![TxnStep::Get("a b".into()), TxnStep::Put("c".into(), "--text".into())];
        let parsed = parse_words(["txn", "get 'a b'", "put c --text"].map(OsString::from));
        assert_eq!(format!("{:?}", parsed.expect("valid steps").task), client(TxnTask { steps }));
        assert!(parse_line("txn").is_err());
        assert!(error("txn frobnicate").contains("put KEY VALUE"));
    }

    #[test]
    fn steps_are_parsed_with_their_quoting() {
        let bytes = |text: &'static str| Bytes::from_static(text.as_bytes());
        for (line, step) in [
            ("get a", TxnStep::Get(bytes("a"))),
            (" PUT a  'b c' ", TxnStep::Put(bytes("a"), bytes("b c"))),
            ("put a \"it's\"", TxnStep::Put(bytes("a"), bytes("it's"))),
            (r"put a $'x\n\'y'", TxnStep::Put(bytes("a"), bytes("x\n'y"))),
            ("put a ''", TxnStep::Put(bytes("a"), bytes(""))),
            ("incr n", TxnStep::Incr(bytes("n"), 1)),
            ("incr n -5", TxnStep::Incr(bytes("n"), -5)),
            ("expect a 1", TxnStep::Expect(bytes("a"), Some(bytes("1")))),
            ("absent a", TxnStep::Expect(bytes("a"), None)),
        ] {
            assert_eq!(TxnStep::parse(line.as_bytes()), Ok(step), "{line}");
        }
        for invalid in ["", "get", "get ''", "put a", "put a 'b", "incr n much", "store a b"] {
            assert!(TxnStep::parse(invalid.as_bytes()).is_err(), "{invalid}");
        }
    }
}

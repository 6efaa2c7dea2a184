//! `tandem txn`: runs an optimistic transaction on any keys.

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;

use bytes::Bytes;
use serde_json::{Value, json};
use tandem_client::engine::BufferedTransaction;
use tandem_client::{Commit, Ttl, block_on};
use tandem_protocol::keyspace::Keyspace;
use tandem_protocol::text;
use tandem_protocol::types::Key;
use tandem_server::Exit;

use crate::command::{CliCommand, ClientTask, ValidatedTask};
use crate::context::CommandContext;
use crate::failure::CommandError;
use crate::output::{self, OutputFormat};
use crate::parser::globals::GlobalOptions;

/// Run an atomic transaction on any keys.
///
/// If a condition fails, the steps before `else` write nothing, the steps after `else` run instead,
/// and the exit code is 1.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// Operations and conditions, each quoted as one argument: 'get KEY', 'put KEY VALUE',
    /// 'delete KEY', 'incr KEY [BY]', 'expect KEY VALUE' or 'absent KEY'. The word 'else' starts
    /// the operations that run if a condition fails.
    #[arg(required = true, value_name = "STEP")]
    steps: Vec<OsString>,
}

const EXAMPLES: &str = "\
Examples:
  tandem txn 'absent order/7' 'put order/7 open' 'incr orders'
  tandem txn 'incr alice -10' 'incr bob 10' -o json
  tandem txn 'expect order/7 open' 'put order/7 paid' else 'get order/7'";

impl CliCommand for Args {
    fn validate(self, _: &GlobalOptions) -> Result<ValidatedTask, String> {
        let is_else = |it: &OsString| it.as_bytes().trim_ascii().eq_ignore_ascii_case(b"else");
        let parse = |branch: &[OsString]| -> Result<Vec<TxnStep>, String> {
            branch.iter().map(|it| TxnStep::parse(it.as_bytes())).collect()
        };
        let mut branches = self.steps.split(is_else).map(parse);
        let steps = branches.next().unwrap_or(Ok(Vec::new()))?;
        let otherwise = branches.next().transpose()?;
        let problem = match &otherwise {
            _ if branches.next().is_some() => "a transaction has at most one `else`",
            Some(_) if !steps.iter().any(TxnStep::is_condition) => {
                "`else` needs a condition before it: `expect KEY VALUE` or `absent KEY`"
            }
            Some(branch) if branch.is_empty() => "`else` needs at least one operation after it",
            Some(branch) if branch.iter().any(TxnStep::is_condition) => {
                "conditions must come before `else`"
            }
            Some(_) | None => {
                let otherwise = otherwise.unwrap_or_default();
                return Ok(ValidatedTask::client(TxnTask { steps, otherwise }));
            }
        };
        Err(problem.to_owned())
    }
}

#[derive(Debug)]
struct TxnTask {
    steps: Vec<TxnStep>,
    /// The else branch, which has no conditions.
    otherwise: Vec<TxnStep>,
}

/// What one attempt has done, provided that it commits.
struct TxnReport {
    /// The number of the step whose condition failed, counted from 1.
    unmet: Option<usize>,
    /// Of the branch that ran.
    results: Vec<TxnStepResult>,
}

impl ClientTask for TxnTask {
    fn run(&self, context: &CommandContext) -> Result<Exit, CommandError> {
        let mut attempts = context.session().engine().transaction_attempts();
        block_on(async {
            loop {
                let mut transaction = attempts.begin().await?;
                let report = match self.apply(context.keyspace, &mut transaction).await {
                    Ok(report) => Ok(report),
                    Err(TxnStepError::Read(error)) => return Err(error.into()),
                    // Like a failed condition, this counts only if the reads are validated.
                    Err(TxnStepError::NotANumber(key)) => {
                        transaction.discard_writes();
                        Err(not_a_number(&key))
                    }
                };
                match attempts.commit(transaction).await {
                    Ok(Commit::Done { .. }) => return print_report(context, &report?),
                    Ok(Commit::Conflict) if attempts.may_retry() => {}
                    Ok(Commit::Conflict) => {
                        let message = "the transaction timed out after repeated conflicts with \
                                       other clients; it had no effect and is safe to retry";
                        return Err(CommandError::unavailable(message.to_owned()));
                    }
                    Err(error) => return Err(error.into()),
                }
            }
        })
    }
}

fn not_a_number(key: &Key) -> CommandError {
    let name = text::in_quotes(key);
    let message =
        format!("the value of {name} is not a 64-bit integer, or the increment would overflow");
    CommandError::refused(message)
}

impl TxnTask {
    /// Runs the steps. After a failed condition, the else branch replaces their writes. Their reads
    /// stay in the transaction, so the condition still fails when the else branch commits.
    async fn apply(
        &self,
        keyspace: Keyspace,
        transaction: &mut BufferedTransaction,
    ) -> Result<TxnReport, TxnStepError> {
        let mut report = TxnReport { unmet: None, results: Vec::new() };
        for (number, step) in (1..).zip(&self.steps) {
            let Some(result) = step.apply(keyspace, transaction).await? else {
                transaction.discard_writes();
                report = TxnReport { unmet: Some(number), results: Vec::new() };
                for step in &self.otherwise {
                    report.results.extend(step.apply(keyspace, transaction).await?);
                }
                break;
            };
            report.results.push(result);
        }
        Ok(report)
    }
}

/// Why a step could not run.
enum TxnStepError {
    Read(tandem_client::engine::EngineError),
    NotANumber(Key),
}

impl From<tandem_client::engine::EngineError> for TxnStepError {
    fn from(error: tandem_client::engine::EngineError) -> TxnStepError {
        TxnStepError::Read(error)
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
                let by = by.ok_or("the increment of `incr` must be a 64-bit integer")?;
                Ok(TxnStep::Incr(key(1)?, by))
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

    fn is_condition(&self) -> bool {
        matches!(self, TxnStep::Expect(..))
    }

    /// Applies the step to `transaction`. Returns none if the step is a condition that fails.
    async fn apply(
        &self,
        keyspace: Keyspace,
        transaction: &mut BufferedTransaction,
    ) -> Result<Option<TxnStepResult>, TxnStepError> {
        Ok(Some(match self {
            TxnStep::Get(key) => {
                TxnStepResult::Value(transaction.get(keyspace.qualify(key)).await?)
            }
            TxnStep::Put(key, value) => {
                transaction.put_blind(keyspace.qualify(key), value.clone(), Ttl::Endless);
                TxnStepResult::Done
            }
            TxnStep::Delete(key) => {
                transaction.delete_blind(keyspace.qualify(key));
                TxnStepResult::Done
            }
            TxnStep::Incr(key, by) => {
                let value = transaction
                    .get(keyspace.qualify(key))
                    .await?
                    .unwrap_or(Bytes::from_static(b"0"));
                let number = std::str::from_utf8(&value).ok().and_then(|it| it.parse::<i64>().ok());
                let sum = number.and_then(|it| it.checked_add(*by));
                let sum = sum.ok_or_else(|| TxnStepError::NotANumber(key.clone()))?;
                transaction.put(keyspace.qualify(key), sum.to_string(), Ttl::Unchanged).await?;
                TxnStepResult::Number(sum)
            }
            TxnStep::Expect(key, value)
                if transaction.get(keyspace.qualify(key)).await? == *value =>
            {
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

fn print_report(context: &CommandContext, report: &TxnReport) -> Result<Exit, CommandError> {
    let TxnReport { unmet, results } = report;
    let exit = if unmet.is_some() { Exit::NotFound } else { Exit::Success };
    if context.format == OutputFormat::Json {
        let object = |it: &TxnStepResult| match it {
            TxnStepResult::Value(Some(value)) => output::bytes_field("value", value).into(),
            TxnStepResult::Value(None) => json!({ "value": null }),
            TxnStepResult::Number(number) => json!({ "value": number }),
            TxnStepResult::Done => json!({}),
        };
        let objects: Vec<Value> = results.iter().map(object).collect();
        output::json(&match unmet {
            None => json!({ "done": true, "results": objects }),
            Some(step) if results.is_empty() => json!({ "done": false, "unmet": step }),
            Some(step) => json!({ "done": false, "unmet": step, "else_results": objects }),
        })?;
        return Ok(exit);
    }
    for it in results {
        match it {
            TxnStepResult::Value(Some(value)) => output::line(text::escaped(value))?,
            TxnStepResult::Value(None) => output::line("(no such key)")?,
            TxnStepResult::Number(number) => output::line(number)?,
            TxnStepResult::Done => {}
        }
    }
    output::line(match unmet {
        None => "committed".to_owned(),
        Some(step) if results.is_empty() => {
            format!("not committed: the condition in step {step} failed")
        }
        Some(step) => format!("committed the else branch: the condition in step {step} failed"),
    })?;
    Ok(exit)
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
        let task = TxnTask { steps, otherwise: Vec::new() };
        assert_eq!(format!("{:?}", parsed.expect("valid steps").task), client(task));
        assert!(parse_line("txn").is_err());
        assert!(error("txn frobnicate").contains("put KEY VALUE"));
    }

    #[test]
    fn else_separates_conditions_from_the_operations_that_replace_them() {
        let parse = |steps: &[&str]| parse_words(["txn"].iter().chain(steps).map(OsString::from));
        let steps = vec![TxnStep::Expect("a".into(), None)];
        let task = TxnTask { steps, otherwise: vec![TxnStep::Get("else".into())] };
        let parsed = parse(&["absent a", "else", "get else"]).expect("valid steps");
        assert_eq!(format!("{:?}", parsed.task), client(task));
        for invalid in [
            &["else", "get a"][..],
            &["put a 1", "else", "get a"],
            &["absent a", "else"],
            &["absent a", "else", "absent b"],
            &["absent a", "else", "get a", "else", "get b"],
        ] {
            assert!(parse(invalid).is_err(), "{invalid:?}");
        }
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

//! The JSON Lines encoding of operations.
//!
//! A finished history has one object per operation. A journal, which a recorder writes during a
//! run, has two: the invocation, written before the request is sent, and the completion with the
//! same `id`.

use std::fmt;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tandem_protocol::types::{Epoch, LossEpoch, Op, Position, Revision};

use crate::operation::{Answer, Completion, Expect, Operation, Outcome, Reply, Request, Text};

/// Why a line is invalid, and the remedy.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct LineError(pub String);

impl fmt::Display for LineError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for LineError {}

/// The content of a line.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Line {
    /// A complete operation; its `line` is 0.
    Complete(Operation),
    /// An invocation. Its outcome is unknown until the completion is read.
    Begin { id: u64, operation: Operation },
    /// A completion.
    End { id: u64, outcome: RawCompletion },
}

/// A completion; its result can only be interpreted together with its invocation.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct RawCompletion {
    return_ns: Option<u64>,
    outcome: OutcomeName,
    result: Value,
    revision: Option<(u32, u64)>,
    position: Option<(u32, u64, u64)>,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum OutcomeName {
    Ok,
    Fail,
    Unknown,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum OpName {
    Get,
    Put,
    Delete,
    Cas,
    Incr,
}

/// All fields that a line may have.
#[derive(Deserialize)]
struct Fields {
    id: Option<u64>,
    process: Option<u64>,
    op: Option<OpName>,
    key: Option<Text>,
    #[serde(default)]
    arg: Value,
    #[serde(default)]
    result: Value,
    revision: Option<(u32, u64)>,
    position: Option<(u32, u64, u64)>,
    lifetime_ms: Option<u64>,
    invoke_ns: Option<u64>,
    return_ns: Option<u64>,
    outcome: Option<OutcomeName>,
}

/// The serialized form of a complete operation.
#[derive(Serialize)]
struct CompleteLine<'a> {
    process: u64,
    op: OpName,
    key: &'a str,
    arg: Value,
    #[serde(skip_serializing_if = "Option::is_none")]
    lifetime_ms: Option<u64>,
    #[serde(flatten)]
    answer: ResultFields,
    invoke_ns: u64,
    return_ns: Option<u64>,
    outcome: OutcomeName,
}

#[derive(Serialize)]
struct BeginLine<'a> {
    id: u64,
    process: u64,
    op: OpName,
    key: &'a str,
    arg: Value,
    #[serde(skip_serializing_if = "Option::is_none")]
    lifetime_ms: Option<u64>,
    invoke_ns: u64,
}

#[derive(Serialize)]
struct EndLine {
    id: u64,
    #[serde(flatten)]
    answer: ResultFields,
    return_ns: Option<u64>,
    outcome: OutcomeName,
}

/// Reads one line.
///
/// # Errors
/// The line is invalid; the error names the cause and the remedy.
pub fn read(text: &str) -> Result<Line, LineError> {
    let invalid = |error: serde_json::Error| {
        LineError(format!("{error}; see `tools/check-history --help` for the fields of a line"))
    };
    let fields: Fields = serde_json::from_str(text).map_err(invalid)?;
    if fields.op.is_none() {
        let id = fields.id.ok_or_else(|| missing("op"))?;
        return Ok(Line::End { id, outcome: raw_completion(fields)? });
    }
    let operation = Operation {
        line: 0,
        process: fields.process.ok_or_else(|| missing("process"))?,
        key: fields.key.clone().ok_or_else(|| missing("key"))?,
        request: decode_request(fields.op.ok_or_else(|| missing("op"))?, &fields.arg)?,
        lifetime_ms: fields.lifetime_ms,
        invoke_ns: fields.invoke_ns.ok_or_else(|| missing("invoke_ns"))?,
        completion: Completion::Unknown,
    };
    match (fields.id, fields.outcome) {
        (Some(id), None) => Ok(Line::Begin { id, operation }),
        (_, Some(_)) => Ok(Line::Complete(end(operation, raw_completion(fields)?)?)),
        (None, None) => Err(missing("outcome")),
    }
}

/// Combines an invocation with its completion.
///
/// # Errors
/// They do not match.
pub fn end(operation: Operation, raw: RawCompletion) -> Result<Operation, LineError> {
    let RawCompletion { return_ns, outcome, result, revision, position } = raw;
    let completion = match outcome {
        OutcomeName::Unknown => Completion::Unknown,
        OutcomeName::Fail => Completion::Fail { return_ns: returned(&operation, return_ns)? },
        OutcomeName::Ok => Completion::Ok {
            return_ns: returned(&operation, return_ns)?,
            answer: Answer {
                reply: reply(&operation.request, &result)?,
                revision: revision
                    .map(|(loss, op)| Revision { loss_epoch: LossEpoch(loss), op: Op(op) }),
                position: position.map(|(loss, epoch, op)| Position {
                    loss_epoch: LossEpoch(loss),
                    epoch: Epoch(epoch),
                    op: Op(op),
                }),
            },
        },
    };
    Ok(Operation { completion, ..operation })
}

fn returned(operation: &Operation, return_ns: Option<u64>) -> Result<u64, LineError> {
    let return_ns = return_ns.ok_or_else(|| missing("return_ns"))?;
    if return_ns < operation.invoke_ns {
        let message =
            "`return_ns` is before `invoke_ns`; take both from one clock that never steps";
        return Err(LineError(message.to_owned()));
    }
    Ok(return_ns)
}

fn missing(field: &str) -> LineError {
    LineError(format!("the field `{field}` is missing; see `tools/check-history --help`"))
}

fn raw_completion(fields: Fields) -> Result<RawCompletion, LineError> {
    let Fields { return_ns, outcome, result, revision, position, .. } = fields;
    let outcome = outcome.ok_or_else(|| missing("outcome"))?;
    Ok(RawCompletion { return_ns, outcome, result, revision, position })
}

/// The format of the argument of a `cas`.
const CAS: &str = "{\"expect\": \"absent\" | {\"value\": V} | {\"revision\": [LOSS, OP]}, \
                   \"value\": V | null}";

fn decode_request(op: OpName, arg: &Value) -> Result<Request, LineError> {
    let invalid = |wanted: &str| LineError(format!("`arg` is {arg}, but must be {wanted}"));
    match op {
        OpName::Get => Ok(Request::Get),
        OpName::Delete => Ok(Request::Delete),
        OpName::Put => match arg {
            Value::String(value) => Ok(Request::Put { value: Text::from(value.as_str()) }),
            _ => Err(invalid("the value, a string")),
        },
        OpName::Incr => match arg.as_i64() {
            Some(by) => Ok(Request::Incr { by }),
            None => Err(invalid("a 64-bit integer")),
        },
        OpName::Cas => {
            let value = match &arg["value"] {
                Value::Null => None,
                Value::String(value) => Some(Text::from(value.as_str())),
                _ => return Err(invalid(CAS)),
            };
            let expect = expect(&arg["expect"]).ok_or_else(|| invalid(CAS))?;
            Ok(Request::Cas { expect, value })
        }
    }
}

fn expect(value: &Value) -> Option<Expect> {
    if value == "absent" {
        return Some(Expect::Absent);
    }
    if let Some(value) = value["value"].as_str() {
        return Some(Expect::Value(Text::from(value)));
    }
    let (loss, op): (u32, u64) = serde_json::from_value(value["revision"].clone()).ok()?;
    Some(Expect::Revision(Revision { loss_epoch: LossEpoch(loss), op: Op(op) }))
}

fn reply(request: &Request, result: &Value) -> Result<Reply, LineError> {
    let invalid = |wanted: &str| LineError(format!("`result` is {result}, but must be {wanted}"));
    match request {
        Request::Get => match result {
            Value::Null => Ok(Reply::Value(None)),
            Value::String(value) => Ok(Reply::Value(Some(Text::from(value.as_str())))),
            _ => Err(invalid("the value, a string, or null where the key is absent")),
        },
        Request::Put { .. } if *result == Value::Bool(true) => Ok(Reply::Stored),
        Request::Put { .. } => Err(invalid("true")),
        Request::Delete => match result {
            Value::Bool(existed) => Ok(Reply::Existed(*existed)),
            _ => Err(invalid("true, or false where the key was absent")),
        },
        Request::Cas { .. } => match result {
            Value::Bool(swapped) => Ok(Reply::Swapped(*swapped)),
            _ => Err(invalid("true, or false where the comparison failed")),
        },
        Request::Incr { .. } => match (result, result.as_i64()) {
            (Value::Null, _) => Ok(Reply::Number(None)),
            (_, Some(number)) => Ok(Reply::Number(Some(number))),
            (_, None) => Err(invalid("the new number, or null where it was refused")),
        },
    }
}

/// Encodes an invocation, without a line break.
#[must_use]
pub fn write_begin(
    id: u64,
    process: u64,
    key: &str,
    request: &Request,
    ttl_ms: Option<u64>,
    invoke_ns: u64,
) -> String {
    let (op, arg) = encode_request(request);
    to_text(&BeginLine { id, process, op, key, arg, lifetime_ms: ttl_ms, invoke_ns })
}

/// Encodes a completion, without a line break. An unknown outcome has no return time.
#[must_use]
pub fn write_end(id: u64, outcome: &Outcome, return_ns: u64) -> String {
    let (name, answer) = match outcome {
        Outcome::Ok(answer) => (OutcomeName::Ok, Some(answer)),
        Outcome::Fail => (OutcomeName::Fail, None),
        Outcome::Unknown => (OutcomeName::Unknown, None),
    };
    let return_ns = (name != OutcomeName::Unknown).then_some(return_ns);
    to_text(&EndLine { id, answer: encode_answer(answer), return_ns, outcome: name })
}

/// Encodes a complete operation, without a line break.
#[must_use]
pub fn write_complete(operation: &Operation) -> String {
    let (op, arg) = encode_request(&operation.request);
    let (outcome, answer) = match &operation.completion {
        Completion::Ok { answer, .. } => (OutcomeName::Ok, Some(answer)),
        Completion::Fail { .. } => (OutcomeName::Fail, None),
        Completion::Unknown => (OutcomeName::Unknown, None),
    };
    to_text(&CompleteLine {
        process: operation.process,
        op,
        key: &operation.key,
        arg,
        lifetime_ms: operation.lifetime_ms,
        answer: encode_answer(answer),
        invoke_ns: operation.invoke_ns,
        return_ns: operation.return_ns(),
        outcome,
    })
}

fn to_text(line: &impl Serialize) -> String {
    serde_json::to_string(line).expect("a line is serializable")
}

fn encode_request(request: &Request) -> (OpName, Value) {
    let pair = |it: &Revision| json!([it.loss_epoch.0, it.op.0]);
    match request {
        Request::Get => (OpName::Get, Value::Null),
        Request::Delete => (OpName::Delete, Value::Null),
        Request::Put { value } => (OpName::Put, json!(**value)),
        Request::Incr { by } => (OpName::Incr, json!(by)),
        Request::Cas { expect, value } => {
            let expect = match expect {
                Expect::Absent => json!("absent"),
                Expect::Value(value) => json!({ "value": **value }),
                Expect::Revision(revision) => json!({ "revision": pair(revision) }),
            };
            (OpName::Cas, json!({ "expect": expect, "value": value.as_deref() }))
        }
    }
}

/// The JSON fields that encode an `Answer`; all null if there is none.
#[derive(Default, Serialize)]
struct ResultFields {
    result: Value,
    revision: Option<(u32, u64)>,
    position: Option<(u32, u64, u64)>,
}

fn encode_answer(answer: Option<&Answer>) -> ResultFields {
    let Some(answer) = answer else { return ResultFields::default() };
    let result = match &answer.reply {
        Reply::Value(value) => json!(value.as_deref()),
        Reply::Stored => json!(true),
        Reply::Existed(is) | Reply::Swapped(is) => json!(is),
        Reply::Number(number) => json!(number),
    };
    let revision = answer.revision.map(|it| (it.loss_epoch.0, it.op.0));
    let position = answer.position.map(|it| (it.loss_epoch.0, it.epoch.0, it.op.0));
    ResultFields { result, revision, position }
}

//! A brute-force reference checker: tries every permutation against an independent model.

use tandem_history::{Expect, Operation, Reply, Request};

/// Whether any order of one key's operations respects real time and explains every answer. Unknown
/// writes may come at any time after they were sent, or never. Revisions are ignored.
pub fn is_linearizable(operations: &[&Operation]) -> bool {
    let relevant: Vec<&Operation> = operations
        .iter()
        .copied()
        .filter(|it| it.answer().is_some() || it.is_ambiguous())
        .collect();
    extend(&mut vec![false; relevant.len()], &relevant, None)
}

fn extend(placed: &mut Vec<bool>, operations: &[&Operation], value: Option<String>) -> bool {
    let open = |placed: &[bool]| {
        operations.iter().enumerate().any(|(at, it)| !placed[at] && it.answer().is_some())
    };
    if !open(placed) {
        return true;
    }
    for next in 0..operations.len() {
        // No remaining operation may have returned before this operation was invoked.
        let too_early = operations.iter().enumerate().any(|(other, it)| {
            let ended = it.answer().and(it.return_ns());
            !placed[other] && ended.is_some_and(|ended| ended < operations[next].invoke_ns)
        });
        if placed[next] || too_early {
            continue;
        }
        let Some(after) = apply(operations[next], value.as_deref()) else { continue };
        placed[next] = true;
        if extend(placed, operations, after) {
            return true;
        }
        placed[next] = false;
    }
    false
}

/// The value after an operation; none if the operation's answer is wrong here.
fn apply(operation: &Operation, value: Option<&str>) -> Option<Option<String>> {
    let sum = |by: i64| {
        let old = value.map_or(Some(0), |value| value.parse::<i64>().ok());
        old.and_then(|old| old.checked_add(by))
    };
    let (reply, after) = match &operation.request {
        Request::Get => {
            (Reply::Value(value.map(|value| value.to_owned().into())), value.map(str::to_owned))
        }
        Request::Put { value } => (Reply::Stored, Some(value.to_string())),
        Request::Delete => (Reply::Existed(value.is_some()), None),
        Request::Cas { expect, value: new } => {
            let holds = match expect {
                Expect::Absent => value.is_none(),
                Expect::Value(expected) => value == Some(&**expected),
                Expect::Revision(_) => return None,
            };
            let kept = value.map(str::to_owned);
            let after = if holds { new.as_ref().map(|new| new.to_string()) } else { kept };
            (Reply::Swapped(holds), after)
        }
        Request::Incr { by } => match sum(*by) {
            Some(number) => (Reply::Number(Some(number)), Some(number.to_string())),
            None => (Reply::Number(None), value.map(str::to_owned)),
        },
    };
    let right = operation.answer().is_none_or(|answer| answer.reply == reply);
    right.then_some(after)
}

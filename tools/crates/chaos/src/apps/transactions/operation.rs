//! The operations of the list-append and bank workloads, and their keys.

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};

use crate::apps::{PREFIX, lists};

/// Consecutive accounts hash to unrelated key sets.
pub const ACCOUNTS: u64 = 10;

/// Accounts may be overdrawn.
pub const OPENING_BALANCE: i64 = 100;

pub const TOTAL: i64 = ACCOUNTS as i64 * OPENING_BALANCE;

/// One step of a transaction. A list with an odd number is a real list. Any other is a string of
/// numbers, each followed by a comma.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub enum Operation {
    Append { list: u64, element: u64 },
    ReadList(u64),
    Deposit { account: u64, amount: i64 },
    ReadAccount(u64),
}

impl Operation {
    pub fn key(self) -> String {
        match self {
            Operation::Append { list, .. } | Operation::ReadList(list) => list_key(list),
            Operation::Deposit { account, .. } | Operation::ReadAccount(account) => {
                account_key(account)
            }
        }
    }

    pub fn is_read(self) -> bool {
        matches!(self, Operation::ReadList(_) | Operation::ReadAccount(_))
    }

    pub fn is_on_real_list(self) -> bool {
        lists::is_list(&self.key())
    }

    /// The value of the key after this operation. A missing key is empty.
    ///
    /// # Errors
    /// The value is not a balance.
    pub fn apply(self, value: &str) -> Result<String> {
        Ok(match self {
            Operation::Append { element, .. } => format!("{value}{}", list_suffix(element)),
            Operation::Deposit { amount, .. } => (parse_balance(value)? + amount).to_string(),
            Operation::ReadList(_) | Operation::ReadAccount(_) => value.to_owned(),
        })
    }
}

pub fn list_key(list: u64) -> String {
    let directory = if list.is_multiple_of(2) { "list/" } else { lists::DIRECTORY };
    format!("{PREFIX}{directory}{list}")
}

pub fn account_key(account: u64) -> String {
    format!("{PREFIX}bank/{account}")
}

/// The prefix of the leases' names, and of their attached keys.
pub fn lease_prefix() -> String {
    format!("{PREFIX}leased/")
}

pub fn list_suffix(element: u64) -> String {
    format!("{element},")
}

pub fn parse_list(value: &str) -> Result<Vec<u64>> {
    let elements = value.split_terminator(',').map(str::parse);
    elements.collect::<Result<_, _>>().with_context(|| format!("{value:?} is not a list"))
}

pub fn parse_balance(value: &str) -> Result<i64> {
    value.parse().with_context(|| format!("{value:?} is not a balance"))
}

pub fn text(value: &[u8]) -> String {
    String::from_utf8_lossy(value).into_owned()
}

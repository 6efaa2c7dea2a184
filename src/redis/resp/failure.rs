//! The errors that a client can receive, classified by what the sidecar may do after them.
//!
//! Decisions match on the variant. Only `Display` adds the error code, such as `TRYAGAIN`.

use std::fmt;

/// An error reply.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Failure {
    /// The cluster was unavailable, and the command had no effect. A retry is safe.
    NoEffect(String),
    /// The command may have been applied.
    Unknown(String),
    /// A full server or a quota has refused the command, which had no effect.
    OutOfSpace(String),
    /// The keys are damaged or lost until they are repaired. The command had no effect.
    DataLost(String),
    /// The access rules do not allow the command.
    Denied(String),
    /// `EXEC` did not run, because one of its commands could not be queued.
    Discarded,
    /// Any other error, including that of a script. The text starts with its own error code.
    Other(String),
}

impl Failure {
    /// Whether this is a timeout or an unknown outcome, which cancels the commands that are
    /// pipelined after it (rule 44).
    #[must_use]
    pub fn is_unavailable(&self) -> bool {
        matches!(self, Failure::NoEffect(_) | Failure::Unknown(_))
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Failure::NoEffect(cause) => write!(f, "TRYAGAIN {cause}"),
            Failure::Unknown(cause) => write!(f, "UNCERTAIN {cause}"),
            Failure::OutOfSpace(cause) => write!(f, "OOM {cause}"),
            Failure::DataLost(cause) => write!(f, "ERR {cause}"),
            Failure::Denied(cause) => write!(f, "NOPERM {cause}"),
            Failure::Discarded => {
                f.write_str("EXECABORT Transaction discarded because of previous errors.")
            }
            Failure::Other(text) => f.write_str(text),
        }
    }
}

#[cfg(test)]
mod tests {
    //! Goal: each failure has its error code, and a text with such a code decides nothing.
    //! Method: one failure of each kind.

    use super::*;

    #[test]
    fn only_the_variant_classifies_a_failure() {
        let cause = || "cause".to_owned();
        for (failure, text, is_unavailable) in [
            (Failure::NoEffect(cause()), "TRYAGAIN cause", true),
            (Failure::Unknown(cause()), "UNCERTAIN cause", true),
            (Failure::OutOfSpace(cause()), "OOM cause", false),
            (Failure::DataLost(cause()), "ERR cause", false),
            (Failure::Denied(cause()), "NOPERM cause", false),
            (Failure::Other("TRYAGAIN cause".to_owned()), "TRYAGAIN cause", false),
        ] {
            assert_eq!(failure.to_string(), text);
            assert_eq!(failure.is_unavailable(), is_unavailable, "{failure:?}");
        }
    }
}
